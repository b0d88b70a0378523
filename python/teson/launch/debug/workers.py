"""The one worker of `teson launch --debug`."""

from __future__ import annotations

import pdb
import sys
import traceback
from pathlib import Path

import torch

from teson.launch.calls import RemoteTraceback
from teson.launch.export.stored import open_state
from teson.launch.runtime.process import Process
from teson.launch.state.values import ValueReader
from teson.launch.step.rounds import Round, RoundKind, Script, Workers


class DebuggedWorker(Workers):
    """Computes every item itself, in order, with the seeds and the sums of the run's workers."""

    may_restart = True
    applies_edits = True

    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process = process
        settings = process.settings
        if settings["train.device"] == "cpu":
            self.device = torch.device("cpu")
        self.lanes = settings["script.lanes"]
        self.lanes_max = settings["batch.lanes"]
        self.router_bias_rate = settings["train.router_bias_rate"]
        self.replayed_step = process.replayed_step

    def join(self, script: Script) -> ValueReader | None:
        self._process.end_startup()
        start = Path(self._process.settings["run_dir"], "start")
        saved = None
        if start.exists():
            saved, meta = open_state(start, self.device)
            self.empty_steps = meta["counters"].get("empty_steps", 0)
            self.step = meta["step"] - self.empty_steps
        print(f"teson: debugging from step {self.step}; nothing is saved", file=sys.stderr)
        return saved

    def boundary(self, rounds: int) -> None:
        if self.step >= self._process.settings["train.steps"]:
            sys.exit(0)

    def broadcast(self, round_: Round) -> list[bytes]:
        """A poll has a second value, which says that no empty step is needed."""
        values = super().broadcast(round_)
        return [*values, b""] if round_.kind == RoundKind.poll else values

    def examine(self, error: Exception) -> None:
        if not isinstance(error.__cause__, RemoteTraceback):  # An item's error has been examined.
            traceback.print_exception(error)
            pdb.post_mortem(error.__traceback__)
