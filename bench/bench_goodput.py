#!/usr/bin/env python3
"""Committed tokens a second against the failure rate, beside tuned torchft under the same kills.

Two single-threaded replicas train a Llama of 27M parameters. For each rate the second replica gets
SIGKILL at equal intervals, and is started again at once. Lost time is the length of that period
less what its tokens would have taken at the median speed of its undisturbed steps, so a machine
whose speed drifts counts against neither side.
"""

import argparse
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent / "tests" / "end_to_end"), str(HERE / "peers" / "torchft")]
from harness import ENDLESS, Case  # type: ignore[import-not-found]  # noqa: E402
from job import Job  # type: ignore[import-not-found]  # noqa: E402

WIDTH, LAYERS, HEADS, FEED_FORWARD, SEQUENCES, LENGTH = 512, 8, 8, 1536, 4, 64
REPLICA_TOKENS = SEQUENCES * LENGTH
INTERVALS = (30, 15, 10)  # seconds between kills
PERIOD = 60


class Commit(NamedTuple):
    at: float
    tokens: int
    replicas: int


class Side(NamedTuple):
    commits: Callable[[], list[Commit]]
    kill: Callable[[], None]


class Point(NamedTuple):
    kills_per_minute: float
    tokens_per_s: float
    lost_s_per_kill: float


@contextlib.contextmanager
def teson() -> Iterator[Side]:
    shape = {"hidden": WIDTH, "layers": LAYERS, "heads": HEADS, "kv_heads": HEADS}
    keys = [f"model.{key}={value}" for key, value in shape.items()]
    keys += [f"model.feed_forward={FEED_FORWARD}", "batch.lanes=2", "checkpoint.every=0"]
    seen: list[Commit] = []
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        case = Case(pathlib.Path(folder))
        run = case.start(sets=[*ENDLESS, *keys])
        metrics = run.folder / "metrics.jsonl"
        size = 0

        def commits() -> list[Commit]:
            nonlocal size
            if run.process.poll() is not None:
                sys.exit(run.text())
            if metrics.exists() and metrics.stat().st_size != size:
                size = metrics.stat().st_size
                for line in run.lines(metrics.name)[len(seen) :]:
                    seen.append(Commit(time.monotonic(), 2 * REPLICA_TOKENS, line["replicas"]))
            return seen

        def kill() -> None:
            def start_time(pid: int) -> tuple[int, int]:
                stat = pathlib.Path(f"/proc/{pid}/stat").read_text()
                return int(stat.rpartition(")")[2].split()[19]), pid

            workers = [pid for pid, name in run.processes().items() if name == "teson-worker"]
            os.kill(max(workers, key=start_time), signal.SIGKILL)

        try:
            yield Side(commits, kill)
        finally:
            case.end()


@contextlib.contextmanager
def torchft(python: str) -> Iterator[Side]:
    shape = {"WIDTH": WIDTH, "LAYERS": LAYERS, "HEADS": HEADS, "KV_HEADS": HEADS}
    shape |= {"HEAD": WIDTH // HEADS, "FEED_FORWARD": FEED_FORWARD, "SEQUENCES": SEQUENCES}
    with Job(2, tuned=True, python=python, shape=shape) as job:
        seen: list[Commit] = []
        counted = {"life": job.lives[0], "commits": 0}

        def commits() -> list[Commit]:
            job.replace_ended()
            if counted["life"] is not job.lives[0]:
                counted.update(life=job.lives[0], commits=0)
            for step in job.lives[0].commits()[counted["commits"] :]:
                seen.append(Commit(step["at"], step["members"] * REPLICA_TOKENS, step["members"]))
                counted["commits"] += 1
            return seen

        def kill() -> None:
            job.lives[1].kill()
            job.lives[1] = job.spawn(1)

        yield Side(commits, kill)


def wait_whole(side: Side, steps: int) -> int:
    """Until so many more steps in a row had both replicas. Returns the index of the last."""
    first, limit = len(side.commits()), time.monotonic() + 300
    while sum(commit.replicas == 2 for commit in side.commits()[first:][-steps:]) < steps:
        if time.monotonic() > limit:
            sys.exit("the replicas have not trained together for five minutes")
        time.sleep(0.01)
    return len(side.commits()) - 1


def measure(side: Side, interval: int, period: int) -> tuple[float, Point]:
    """Returns the undisturbed tokens a second, too."""
    first = wait_whole(side, 4)
    began, kills = time.monotonic(), period // interval
    for number in range(kills + 1):
        while time.monotonic() < began + min(period, 1 + number * interval):
            side.commits()
            time.sleep(0.01)
        if number < kills:
            side.kill()
    commits = side.commits()[first : wait_whole(side, 2) + 1]
    usual = statistics.median(
        last.at - middle.at
        for before, middle, last in zip(commits, commits[1:], commits[2:])
        if before.replicas == middle.replicas == last.replicas == 2
    )
    seconds, tokens = commits[-1].at - commits[0].at, sum(each.tokens for each in commits[1:])
    undisturbed = 2 * REPLICA_TOKENS / usual
    lost = seconds - tokens / undisturbed
    return undisturbed, Point(60 * kills / seconds, tokens / seconds, lost / kills)


def draw(sides: dict[str, list[Point]]) -> str:
    left, top, width, height = 60, 16, 460, 200
    most = 200 * (1 + int(max(p.tokens_per_s for points in sides.values() for p in points) / 200))

    def place(kills: float, tokens: float) -> tuple[float, float]:
        return round(left + width * kills / 6, 1), round(top + height * (1 - tokens / most), 1)

    parts = []
    for tokens in range(0, most + 1, 200):
        x, y = place(0, tokens)
        parts.append(f'<path d="M{x} {y}h{width}" stroke="#e3e7ee"/>')
        parts.append(f'<text x="{x - 8}" y="{y + 4}" text-anchor="end">{tokens:,}</text>')
    for kills in range(7):
        x, y = place(kills, 0)
        parts.append(f'<text x="{x}" y="{y + 18}" text-anchor="middle">{kills}</text>')
    for (name, points), color in zip(sides.items(), ("#2456c4", "#d23f57")):
        places = [place(point.kills_per_minute, point.tokens_per_s) for point in points]
        line = " ".join(f"{x},{y}" for x, y in places)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts += [f'<circle cx="{x}" cy="{y}" r="3" fill="{color}"/>' for x, y in places]
        parts.append(f'<text x="{left + width + 10}" y="{places[-1][1] + 4}" fill="{color}">')
        parts[-1] += f"{name}</text>"
    body = "\n".join(parts)
    return f"""<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 620 260" font-size="12"
 font-family="system-ui, sans-serif" fill="#5d6878">
<rect width="620" height="260" fill="#ffffff"/>
{body}
<text x="{left + width / 2}" y="252" text-anchor="middle">Kills per minute</text>
<text transform="translate(12 116) rotate(-90)" text-anchor="middle">Committed tokens/s</text>
</svg>
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--figure", type=pathlib.Path, help="an SVG file to write")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="two kills")
    asked = parser.parse_args()
    setup = subprocess.run([HERE / "peers/setup", "torchft"], stdout=subprocess.PIPE, check=False)
    if setup.returncode != 0:
        sys.exit(setup.returncode)
    intervals, period = ((15,), 30) if asked.quick else (INTERVALS, PERIOD)
    starts: dict[str, Callable[[], contextlib.AbstractContextManager[Side]]] = {
        "Tesón": teson,
        "torchft, tuned": lambda: torchft(setup.stdout.decode().strip()),
    }
    found: dict[str, list[tuple[float, Point]]] = {name: [] for name in starts}
    for interval in intervals:
        for name, start in starts.items():
            with start() as side:
                found[name].append(measure(side, interval, period))
        (our_rate, ours), (their_rate, theirs) = (points[-1] for points in found.values())
        for figure, unit, value, peer in (
            ("undisturbed", "tokens/s", our_rate, their_rate),
            ("committed", "tokens/s", ours.tokens_per_s, theirs.tokens_per_s),
            ("lost_per_kill", "s", ours.lost_s_per_kill, theirs.lost_s_per_kill),
        ):
            line = {"name": f"goodput.kill_every_{interval}s.{figure}", "unit": unit}
            figures = {"value": value, "peer_value": peer, "ratio": value / peer}
            both = {**line, "peer": "torchft", **{k: round(v, 3) for k, v in figures.items()}}
            text = "{name} {value} {unit}, torchft {peer_value} (ratio {ratio})".format(**both)
            print(json.dumps(both) if asked.json else text, flush=True)
    if asked.figure:
        curves = {
            name: [Point(0, statistics.median(rate for rate, _ in each), 0), *(p for _, p in each)]
            for name, each in found.items()
        }
        asked.figure.write_text(draw(curves), encoding="utf-8")


if __name__ == "__main__":
    main()
