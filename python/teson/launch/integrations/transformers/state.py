"""What a Trainer carries from step to step, besides its model, optimizer and scheduler."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterator
from typing import Any

import torch

from teson.launch import current
from teson.launch.runtime import randomness
from teson.launch.state.attributes import attributes_of, load_attributes
from teson.launch.state.registry import UncomparedState
from teson.launch.state.values import as_data

from .changes import AttributeRecorder
from .data import EvaluationWindows

_NAME = "trainer"
_trainings = itertools.count(1)


class TrainerRun(UncomparedState):
    """Tesón's state for one trainer, which has it as `_teson`."""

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
        self.recording: AttributeRecorder | None = None
        self.logs: list[dict[str, Any]] = []
        self.windows: EvaluationWindows | None = None
        self.preprocess: Any = None
        self.staging: str | None = None

    def _keep(self, **objects: Any) -> None:
        current.runner().keep(objects)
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
        runner = current.runner()
        self.saved = runner.script.peek(_NAME)
        self._trainer.callback_handler.entering = self.saved and self.saved["epoch_start"]

        def batches() -> Iterator[list[Any]]:
            while True:
                yield self.microbatches

        self.steps = runner.loop(batches(), "Trainer.train()", self._modules)

    def begin_step(self, microbatches: list[Any]) -> None:
        self.microbatches, self.losses = microbatches, collections.deque()
        next(self.steps)
        self.batches += len(microbatches)

    def end(self) -> None:
        runner, number = current.runner(), next(_trainings)
        for name in dict.fromkeys(self._names):
            if isinstance(runner.registry.objects[name], (torch.nn.Module, torch.nn.Parameter)):
                runner.script.retire(name, f"{name} of training {number}")
            else:
                del runner.registry.objects[name]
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
