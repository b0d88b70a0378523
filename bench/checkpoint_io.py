"""The parts of bench_checkpoint.py about large states, long runs and buckets."""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "tests/support"), str(ROOT / "tests/end_to_end")]

import s3  # noqa: E402
from harness import TESON, TINY, processes_of  # type: ignore[import-not-found]  # noqa: E402

Figures = dict[str, tuple[float, str]]
# 100 million parameters, 1.2 GB of state, on two shards.
LARGE = ["model.hidden=1024", "model.feed_forward=4096", "model.layers=6", "model.heads=16"]
LARGE += ["model.kv_heads=16", "model.head_size=64", "batch.lanes=2", "batch.sequences=1"]
LARGE += ["cluster.shards=2", "cluster.share=weights"]


def start(
    run: Path, sets: list[str], environment: dict[str, str] | None = None
) -> subprocess.Popen[bytes]:
    sets = ["cluster.replicas=1", "train.evaluate_batches=0", "optimizer.decay_steps=100", *sets]
    words = [str(TESON), "train", str(TINY), f"--run-dir={run}", *(f"--set={s}" for s in sets)]
    quiet = subprocess.DEVNULL
    return subprocess.Popen(
        words, stdout=quiet, stderr=quiet, env={**os.environ, **(environment or {})}
    )


def finish(process: subprocess.Popen[bytes], happens: Callable[[], object] = bool) -> float:
    """Returns the time from the first to the last moment at which `happens()` held."""
    seen = []
    while process.poll() is None:
        if happens():
            seen.append(time.monotonic())
        time.sleep(0.01)
    if process.returncode != 0:
        raise SystemExit(f"this has failed: {process.args!r}")
    return seen[-1] - seen[0] if seen else 0


def evict(folder: Path) -> int:
    """Drops a checkpoint from the page cache, and returns its size."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return sum(path.stat().st_size for path in files)


def save_and_resume(folder: Path) -> Figures:
    """Times are seen from outside: while the partial folder exists, and while arrays are open."""
    run, workers = folder / "run", set[int]()

    def reads() -> bool:
        if len(workers) < 2:
            workers.update(pid for pid, name in processes_of(run).items() if "worker" in name)
        with contextlib.suppress(OSError):
            links = [os.readlink(fd) for pid in workers for fd in Path(f"/proc/{pid}/fd").iterdir()]
            return any("/inc-" in link and link.endswith(".bin") for link in links)
        return False

    save = finish(
        start(run, [*LARGE, "train.steps=1"]), lambda: any(run.glob("checkpoints/.partial-*1"))
    )
    size = evict(run / "checkpoints")
    resume = finish(start(run, [*LARGE, "train.steps=2"]), reads)
    peer = [ROOT / "build/venv/bin/python", ROOT / "bench/peers/pytorch/dcp.py", folder]
    theirs = json.loads(subprocess.check_output([*map(str, peer), str(size)]))
    return {
        "state": (size / 1e9, "GB"),
        "save": (save, "s"),
        "save_dcp": (theirs["save"], "s"),
        "resume": (resume, "s"),
        "resume_dcp": (theirs["load"], "s"),
    }


def uploads(folder: Path) -> Figures:
    """What an upload delays the steps by. The S3 server takes its share of the same processors."""
    run, every, started = folder / "run", 40, []
    sets = [*LARGE, f"checkpoint.dir={s3.URL}", f"checkpoint.every={every}", "train.steps=120"]
    with s3.serve(folder) as store:
        store.rule = lambda method, path: (
            started.append(time.monotonic())
            if method == "PUT" and "weights-00000" in path
            else None
        )
        finish(start(run, sets, store.environment))
    steps = [json.loads(line)["seconds"] for line in (run / "metrics.jsonl").open()]
    events = [json.loads(line) for line in (run / "events.jsonl").open()]
    ended = [event["monotonic_ns"] / 1e9 for event in events if event["kind"] == "checkpoint"]
    seconds = statistics.mean(end - begin for begin, end in zip(started, ended))
    delay = sum(steps[every:]) - statistics.mean(steps[5:every]) * len(steps[every:])
    delay /= len(ended) - 1  # nothing trains beside the last
    return {
        "upload": (seconds, "s"),
        "delay": (delay, "s"),
    }


def long_run(folder: Path) -> Figures:
    """CPU time of one more step, after the records of a run of 64 lanes were lengthened."""
    figures = {}
    sets = ["batch.lanes=64", "batch.sequences=1", "batch.sequence_length=4"]
    for steps in (20_000, 200_000):
        run = folder / f"run{steps}"
        finish(start(run, [*sets, "train.steps=2"]))
        for name in ("metrics.jsonl", "ledger.jsonl"):
            before, after = (run / name).read_text().splitlines()[-1].split('"step":2,')
            with (run / name).open("a") as file:
                file.writelines(f'{before}"step":{n},{after}\n' for n in range(3, steps))
        # The first resume reads those lines once, as the session that wrote them would have.
        for name, length in (("first_resume", 3), ("resume", 4)):
            began = sum(os.times()[2:4])
            finish(start(run, [*sets, f"train.steps={length}"]))
            figures[f"{name}_{steps}"] = (sum(os.times()[2:4]) - began, "s")
    return figures
