"""Runs transformers' experiment trackers on the leader. A new leader continues the same run."""

from __future__ import annotations

import contextlib
import copy
import itertools
import json
import math
import os
import pathlib
import re
from collections.abc import Callable
from numbers import Real
from typing import TYPE_CHECKING, Any

from teson.common.file_events import muted
from teson.common.replacing import replacing
from teson.launch.runtime import process
from teson.launch.state.values import digest

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainingArguments

_TIMINGS = ("_runtime", "_per_second", "_time")
# The run has its own records of these, or they describe a whole training.
_RECORDED = "loss eval_loss grad_norm learning_rate epoch train_loss total_flos".split()
# This pattern matches the step in W&B's protobuf HistoryItem.
_WANDB_STEP = re.compile(rb"train/global_step\x82\x01.(\d+)")
_numbers = itertools.count()

# Each callback has an environment variable that resumes a run, and a getter for the run's ID.
_RUNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "WandbCallback": ("WANDB_RUN_ID", lambda tracker: tracker._wandb.run.id),
    "MLflowCallback": ("MLFLOW_RUN_ID", lambda tracker: tracker._ml_flow.active_run().info.run_id),
    "TensorBoardCallback": ("TENSORBOARD_LOGGING_DIR", lambda tracker: tracker.logging_dir),
}


def is_tracker(callback: object) -> bool:
    """Whether `callback` is one of transformers' callbacks for `report_to`, or derives from one."""
    return any(
        cls.__module__.startswith("transformers.integrations") for cls in type(callback).__mro__
    )


@muted()
def record_for_report(step: int, logs: dict[str, Any]) -> None:
    """Adds a Trainer's own metrics to the run's folder (docs/formats/run_folder.md)."""
    own = {k: v for k, v in logs.items() if k not in _RECORDED and not k.endswith(_TIMINGS)}
    metrics = {k: float(v) for k, v in own.items() if isinstance(v, Real) and math.isfinite(v)}
    if not metrics:
        return
    path = pathlib.Path(process.worker().settings["run_dir"], "logged/metrics.jsonl")
    with contextlib.suppress(OSError):  # The training must not fail for want of a chart.
        path.parent.mkdir(exist_ok=True)
        with path.open("ab") as file:
            file.write(json.dumps({"step": step, "metrics": metrics}).encode() + b"\n")


def _last_written_step(run: Any) -> int:
    """Returns the last step in the files of an offline W&B run, or 0."""
    files = sorted(pathlib.Path(run.dir).parents[1].glob(f"offline-run-*/run-{run.id}.wandb"))
    steps = [step for file in files for step in _WANDB_STEP.findall(file.read_bytes())]
    return int(steps[-1]) if steps else 0


class Trackers:
    """The experiment trackers of one trainer, and the IDs of the trackers' runs."""

    def __init__(self) -> None:
        self._folder = pathlib.Path(process.worker().settings["run_dir"], "trackers")
        self._number = next(_numbers)
        self.runs: dict[str, str] = {}  # the runs' IDs, by the callback's class name
        self._begun: list[Any] = []
        self._wandb: Any = None  # the WandbCallback, if it continues an offline run
        self._wandb_step = self._wandb_lines = 0
        self._lines: set[str] | None = None

    def begin(self, tracker: Any, on_train_begin: Callable[[], object]) -> None:
        """Calls a tracker's `on_train_begin`, so that the tracker continues any earlier run.

        The call is skipped if this process has begun the tracker before."""
        if any(tracker is each for each in self._begun):
            return
        self._begun.append(tracker)
        name = next((cls.__name__ for cls in type(tracker).__mro__ if cls.__name__ in _RUNS), None)
        if name is None or (name == "MLflowCallback" and tracker._ml_flow.active_run()):
            on_train_begin()
            return

        variable, identity_of = _RUNS[name]
        # The file preserves the ID even if all workers die before the first checkpoint.
        note = self._folder / f"{self._number}-{name}"
        identity = self.runs.get(name)
        if not identity and note.exists():
            identity = note.read_text()
        environment = dict(os.environ)
        if identity:
            os.environ.update({variable: identity, "WANDB_RESUME": "allow"})
            if hasattr(tracker, "logging_dir"):
                tracker.logging_dir = identity
        on_train_begin()
        for each in (variable, "WANDB_RESUME"):
            os.environ.pop(each, None)
            if each in environment:
                os.environ[each] = environment[each]

        # A disabled tracker has no run, and only W&B's callback has `_wandb`.
        with contextlib.suppress(AttributeError):
            self.runs[name] = str(identity_of(tracker))
            with replacing(note) as file:
                file.write(self.runs[name].encode())
            if identity and tracker._wandb.run.offline:
                self._wandb = tracker
                self._wandb_step = _last_written_step(tracker._wandb.run)

    def fill_gap(self, args: TrainingArguments, state: Any, control: TrainerControl) -> Any:
        """Logs the lines of the Trainer's history that an offline W&B run lacks.

        Offline, W&B loses its last block of records when the process is killed. Returns the
        WandbCallback if the callback continues an offline run, and None otherwise."""
        unseen = state.log_history[self._wandb_lines :] if self._wandb else ()
        for line in unseen:
            if line["step"] > self._wandb_step:
                logs = dict(line)
                then = copy.copy(state)
                then.global_step = logs.pop("step")
                self._wandb.on_log(args, then, control, logs=logs)
        self._wandb_lines = len(state.log_history)
        return self._wandb

    def log_once(self, step: int, logs: dict[str, Any], log: Callable[[], object]) -> None:
        """Calls `log`, unless an earlier leader has logged the same values for this step.

        Steps that are repeated after a rollback have the same values, except for their timings."""
        values = {name: value for name, value in logs.items() if not name.endswith(_TIMINGS)}
        line = str(digest([step, values]))
        file = self._folder / f"{self._number}-lines"
        if self._lines is None:
            self._lines = set(file.read_text().split()) if file.exists() else set()
        if line in self._lines:
            return
        log()
        self._folder.mkdir(exist_ok=True)
        with file.open("a") as lines:
            print(line, file=lines)
