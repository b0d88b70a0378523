"""What a Trainer carries from step to step, besides its model, optimizer and scheduler."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterator
from typing import Any

import torch

from . import current, randomness
from .attributes import attributes_of, load_attributes
from .kept import Uncompared
from .trainer_changes import Recording
from .trainer_data import Windows
from .values import as_data

_NAME = "trainer"
_trainings = itertools.count(1)


class TrainerRun(Uncompared):
    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._names: list[str] = []  # under which the job keeps the trainer's objects
        self.saved: Any = None  # what this worker will load when it has reached its place
        self.steps: Any = None
        self.epoch = self.batches = 0  # before the running step
        self.epoch_random: randomness.State = ()
        self.microbatches: list[Any] = []
        self.losses: collections.deque[Any] = collections.deque()
        # Of an item, an evaluation and a checkpoint, while there is one.
        self.recording: Recording | None = None
        self.logs: list[dict[str, Any]] = []
        self.windows: Windows | None = None
        self.preprocess: Any = None
        self.staging: str | None = None

    def _keep(self, **objects: Any) -> None:
        current.job().keep(**objects)
        self._names += objects

    def _modules(self) -> dict[str, Any]:
        """The model, and others such as a reference model, or a callback's average."""
        variables = {"model": self._trainer.model, **vars(self._trainer), "model_wrapped": None}
        for callback in self._trainer.callback_handler.own_callbacks():
            owner = type(callback).__name__
            variables |= {f"{owner}.{k}": v for k, v in getattr(callback, "__dict__", {}).items()}
        names: dict[Any, str] = {}
        for name, value in variables.items():
            if isinstance(value, (torch.nn.Module, torch.nn.Parameter)):
                names.setdefault(value, name)
        return {name: value for value, name in names.items()}

    def keep_modules(self) -> None:
        self._keep(**self._modules())

    def keep_optimizer(self) -> None:
        trainer = self._trainer
        if _NAME in self._names:
            return
        self.keep_modules()  # model_init and callbacks may have made some by now
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        self._keep(optimizer=optimizer, scheduler=trainer.lr_scheduler, **{_NAME: self})
        if (scaler := trainer.accelerator.scaler) is not None:
            scaler.scale(torch.zeros((), device=trainer.args.device))  # It starts lazily.
            self._keep(scaler=scaler)

    def begin(self) -> None:
        job = current.job()
        progress = job._progress
        self.saved = progress.peek(_NAME)
        self._trainer.callback_handler.entering = self.saved and self.saved["epoch_start"]

        def batches() -> Iterator[list[Any]]:
            while True:
                yield self.microbatches

        def look() -> None:
            job._unkept.look(self._modules, job._workers.step)

        self.steps = progress.loop(batches(), "Trainer.train()", look)

    def begin_step(self, microbatches: list[Any]) -> None:
        self.microbatches, self.losses = microbatches, collections.deque()
        next(self.steps)
        self.batches += len(microbatches)

    def end(self) -> None:
        job, number = current.job(), next(_trainings)
        for name in dict.fromkeys(self._names):
            if isinstance(job._kept.objects[name], (torch.nn.Module, torch.nn.Parameter)):
                job._progress.retire(name, f"{name} of training {number}")
            else:
                del job._kept.objects[name]
        self._names = []

    def history(self) -> dict[str, Any]:
        return dict(as_data(vars(self._trainer.state)))

    def state_dict(self) -> dict[str, Any]:
        handler = self._trainer.callback_handler
        return {
            "epoch": self.epoch,
            "batches": self.batches,
            "epoch_random": self.epoch_random,
            "attributes": attributes_of(self._trainer),
            "epoch_start": handler.epoch_start,
            "state": self.history(),
            "control": vars(self._trainer.control),
            "callbacks": handler.own_state(),
            "runs": handler.trackers.runs,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer, self.saved = self._trainer, None
        load_attributes(trainer, state["attributes"])
        vars(trainer.state).update(state["state"])
        vars(trainer.control).update(state["control"])
        trainer.callback_handler.load_own_state(state["callbacks"])
        trainer.callback_handler.trackers.runs = state["runs"]
