"""Times the commands that run no training script, from the command to its result.

bench_features.py puts the rows into its table. A row whose name ends in `:large` has ten times the
layers, tokens to generate, records, steps to report or processes. The row `step` is the median step
of the row `train`, which starts with an empty export cache. `resume` takes one more step and saves.
"""

from __future__ import annotations

import itertools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence

from bench_fsdp import HERE, OWN

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from launching import PACKAGE, PYTHON

SCRIPTS = HERE / "peers/pytorch"
PLAIN = SCRIPTS / "commands.py"
TORCHRUN = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
MODELS = ("gpt2", "llama")  # transformers builds the first, and the second is the built-in model
SIZES = {"": 1, ":large": 10}
STEPS = 8
_PEERS = {
    **{f"{work}.{kind}": "transformers" for work in ("generate", "export") for kind in MODELS},
    **{f"{work}.{kind}": "ddp" for work in ("train", "step", "resume") for kind in MODELS},
    **{f"{work}.module": "loop" for work in ("train", "step", "resume")},
    "prepare.text": "datasets",
    "prepare.chat": "datasets",
    "run": "multiprocessing",
}
# The rows `report` and `prepare.new_tokenizer` have no peer, and show only the growth.
PEERS = {row + size: peer for row, peer in _PEERS.items() for size in SIZES}
JOB = """
data.corpus = "corpus.txt"
batch = {lanes = 2, sequences = 2, sequence_length = 128}
train = {device = "cpu", evaluate_batches = 0}
optimizer.schedule = "constant"
cluster.min_replicas = 2
"""
ACTORS = """
import sys
from teson.actor import Actor, endpoint, this_host
class Echo(Actor):
    @endpoint
    def echo(self, value):
        return value
if __name__ == "__main__":
    procs = this_host().spawn_procs(per_host={"procs": int(sys.argv[1])})
    procs.spawn("echoes", Echo).echo.call(1).get()
"""
PROCESSES = """
import multiprocessing, sys
def echo(pipe):
    pipe.send(pipe.recv())
if __name__ == "__main__":
    pipes = [multiprocessing.Pipe() for _ in range(int(sys.argv[1]))]
    for near, far in pipes:
        multiprocessing.get_context("spawn").Process(target=echo, args=[far]).start()
        near.send(1)
    for near, _ in pipes:
        near.recv()
"""

Command = list[object]
Rows = Iterator[tuple[str, float]]  # names and seconds


class Commands:
    def __init__(self, folder: pathlib.Path) -> None:
        self._folder = folder / "commands"
        self._scratch = self._folder / "scratch"
        self._scratch.mkdir(parents=True)
        self._environment = os.environ | {
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_CACHE": str(self._folder / "hub"),
            "HF_HUB_OFFLINE": "1",
            "PYTHONDONTWRITEBYTECODE": "",  # An installed package has its bytecode.
            "PYTHONPATH": str(PACKAGE),
            "TESON_CACHE_DIR": str(self._scratch / "cache"),
            "TESON_PYTHON": str(PYTHON),
        }
        for name, text in {"job.toml": JOB, "actors.py": ACTORS, "pipes.py": PROCESSES}.items():
            (self._folder / name).write_text(text)
        self._seconds([PYTHON, SCRIPTS / "command_inputs.py"])

    def trial(self, sides: Sequence[str]) -> dict[str, dict[str, float]]:
        """Returns how often in a second each side, "teson" or "peer", does each row's work."""
        found: dict[str, dict[str, float]] = {side: {} for side in sides}
        parts = self.generate, self.prepare, self.train, self.module, self.report, self.run
        for part, (size, scale), side in itertools.product(parts, SIZES.items(), sides):
            shutil.rmtree(self._scratch)
            self._scratch.mkdir()
            found[side] |= {row + size: 1 / seconds for row, seconds in part(side == OWN, scale)}
        return found

    def generate(self, is_own: bool, scale: int) -> Rows:
        for kind in MODELS:
            base, tokens = f"bench/{kind}", 30 * scale
            own: Command = [TESON, "generate", base, "--prompt=eat", f"--tokens={tokens}"]
            peer: Command = [PYTHON, PLAIN, "generate", base, "eat", tokens]
            yield f"generate.{kind}", self._seconds(own if is_own else peer)

    def prepare(self, is_own: bool, scale: int) -> Rows:
        for kind, file in {"text": f"text-{scale}.parquet", "chat": f"chat-{scale}.jsonl"}.items():
            own: Command = [TESON, "prepare", "job.toml", "--set=train.init_from=llama-1"]
            own += [f"--set=data.corpus={file}", f"--set=run.dir=scratch/{kind}"]
            peer: Command = [PYTHON, PLAIN, "prepare", "llama-1", file, f"scratch/{kind}"]
            yield f"prepare.{kind}", self._seconds(own if is_own else peer)
        if is_own:
            own = [TESON, "prepare", "job.toml", "--set=data.vocabulary=8192"]
            own += [f"--set=data.corpus=text-{scale}.parquet", "--set=run.dir=scratch/learned"]
            yield "prepare.new_tokenizer", self._seconds(own)

    def train(self, is_own: bool, scale: int) -> Rows:
        for kind in MODELS:
            base, run = f"{kind}-{scale}", f"scratch/{kind}"
            own: Command = [TESON, "train", "job.toml", f"--set=train.init_from={base}"]
            own += [f"--run-dir={run}", "--steps"]
            peer: Command = [*TORCHRUN, "--nproc-per-node=2", PLAIN, "train", base, run]
            yield from self._train_and_resume(kind, own if is_own else peer)
            export: Command = [TESON, "export"] if is_own else [PYTHON, PLAIN, "export", base]
            yield f"export.{kind}", self._seconds([*export, run, f"{run}-exported"])

    def module(self, is_own: bool, scale: int) -> Rows:
        command: Command = ["env", f"BENCH_BLOCKS={scale}", PYTHON, SCRIPTS / "classifier.py"]
        command += [OWN if is_own else "peer", "scratch/module"]
        return self._train_and_resume("module", command)

    def report(self, is_own: bool, scale: int) -> Rows:
        """The records are those of a short run, with its last step repeated."""
        if not is_own:
            return
        self._seconds([TESON, "train", "job.toml", "--steps=2", "--run-dir=scratch/long"])
        for name in ("metrics.jsonl", "ledger.jsonl"):
            path = self._scratch / "long" / name
            before, after = path.read_text().splitlines()[-1].split('"step":2,')
            with path.open("a") as file:
                file.writelines(f'{before}"step":{n},{after}\n' for n in range(3, 20_000 * scale))
        yield "report", self._seconds([TESON, "report", "scratch/long"])

    def run(self, is_own: bool, scale: int) -> Rows:
        command: Command = [TESON, "run", "actors.py"] if is_own else [PYTHON, "pipes.py"]
        yield "run", self._seconds([*command, 2 * scale])

    def _train_and_resume(self, kind: str, command: Command) -> Rows:
        """The command's last word is missing, which is the number of steps."""
        yield f"train.{kind}", self._seconds([*command, STEPS])
        lines = (self._scratch / kind / "metrics.jsonl").read_text().splitlines()
        yield f"step.{kind}", statistics.median(json.loads(line)["seconds"] for line in lines)
        yield f"resume.{kind}", self._seconds([*command, STEPS + 1])

    def _seconds(self, command: Command) -> float:
        """Also prints the peak memory of the command's largest process."""
        words, log = list(map(str, command)), self._folder / "output"
        began = time.monotonic()
        with log.open("w") as output:
            process = subprocess.Popen(
                words, stdout=output, stderr=output, cwd=self._folder, env=self._environment
            )
        _, process.returncode, usage = os.wait4(process.pid, 0)
        seconds = time.monotonic() - began
        shown = " ".join(map(os.path.basename, words))
        if process.returncode:
            sys.exit(f"`{shown}` has failed:\n{log.read_text(errors='replace')[-3000:]}")
        print(f"{seconds:6.2f} s {usage.ru_maxrss * 1024 / 1e6:5.0f} MB  {shown}", file=sys.stderr)
        return seconds
