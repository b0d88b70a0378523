"""Trains digits.py sharded, while a mesh of actors evaluates each checkpoint as it appears.

    teson run examples/python/train_and_evaluate.py

Kill any worker or evaluator: every checkpoint is still evaluated, with the same result.
"""

from __future__ import annotations

import importlib
import pathlib

import teson.actor
from teson.actor import Actor, SupervisionError, current_rank, endpoint, this_host

HERE = pathlib.Path(__file__).absolute().parent
RUN = pathlib.Path("runs/evaluated")
SETTINGS = {
    "model.module": f"{HERE}/digits.py:Net",
    "model.loss": f"{HERE}/digits.py:loss",
    "data.function": f"{HERE}/digits.py:batch",
    "cluster.replicas": 1,
    "cluster.shards": 2,
    "train.evaluate_batches": 0,
    "checkpoint.every": 20,
    "checkpoint.keep": 100,
}
TRIES_MAX = 5


class Evaluator(Actor):
    def __init__(self) -> None:
        import torch

        digits = importlib.import_module("digits")
        self.model = digits.Net().eval().requires_grad_(False)
        torch.manual_seed(current_rank().rank)  # Each rank has its own part of the test set.
        self.batches = [digits.batch(0, 0, index) for index in range(8)]

    @endpoint
    def accuracy(self, checkpoint: pathlib.Path) -> float:
        teson.load(checkpoint, self.model)
        right = [(self.model(x).argmax(1) == y).float().mean() for x, y in self.batches]
        return float(sum(right) / len(right))


class Evaluation:
    def __init__(self) -> None:
        self.seen: set[int] = set()
        self.start()

    def start(self) -> None:
        self.procs = this_host().spawn_procs(
            {"cpus": 2}, name="evaluators", env={"OMP_NUM_THREADS": "1"}
        )
        self.evaluators = self.procs.spawn("evaluators", Evaluator)

    def accuracy(self, checkpoint: pathlib.Path) -> float:
        for _ in range(TRIES_MAX):
            try:
                parts = self.evaluators.accuracy.call(checkpoint).get().values()
                return sum(parts) / len(parts)
            except SupervisionError:
                self.procs.stop()
                self.start()
        raise RuntimeError(f"the evaluators failed {TRIES_MAX} times on {checkpoint}")

    def catch_up(self, metrics: object = None) -> None:
        """Training runs in other processes, and does not wait for this."""
        for checkpoint in sorted(RUN.glob("checkpoints/inc-*")):
            step = int(checkpoint.name.rpartition("-")[2])
            if step not in self.seen:
                self.seen.add(step)
                print(f"checkpoint {step}: accuracy {self.accuracy(checkpoint):.4f}")


if __name__ == "__main__":
    teson.actor.unhandled_fault_hook = lambda failure: print(f"restarting: {failure}")
    evaluation = Evaluation()
    teson.train(
        HERE / "digits.toml", SETTINGS, run_dir=RUN, start_anew=True, on_step=evaluation.catch_up
    )
    evaluation.catch_up()
