"""Runs torch's profiler from one boundary to another, and marks phases and modules for it."""

from __future__ import annotations

import enum
import json
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.profiler import record_function

from teson.common.file_events import muted
from teson.launch.runtime import native, process

from .spans import MODULE, PHASE, STEP, WAIT, Recording, recordings_of

_NOTHING = nullcontext()
_RIVAL = "the script runs a profiler of its own"


class Phase(enum.StrEnum):
    """The rows of the first table that torch does not mark itself. It drops names beyond ASCII."""

    PASS = PHASE + "forward and backward"
    OTHER_ITEM = PHASE + "evaluation, job.map and job.once"
    LOADING = PHASE + "data loading"
    BOOKKEEPING = PHASE + "teson: state and gradients"
    BOUNDARY = PHASE + "teson: checkpoint, admitting replicas"
    ROUND = WAIT + "other workers"


class Recorder:
    """The profiler of this process. It changes no state of the script's."""

    def __init__(self) -> None:
        self.has_compiled = False  # Hooks would then make Dynamo compile other graphs.
        self.has_rival = False  # whether a profiler of the script's is running
        self._profiler: torch.profiler.profile | None = None
        self._hooks = ExitStack()
        self._step = ExitStack()
        self._steps: list[int] = []  # the step with which each recorded iteration has ended
        self._next_step = 0
        self._began_ns = 0
        self._names: dict[int, str] = {}  # of modules, by id
        self._open: list[ExitStack] = []  # the marks of the modules that are running

    def phase(self, phase: Phase) -> AbstractContextManager[object]:
        return record_function(phase.value) if self._profiler else _NOTHING

    def at_boundary(
        self, step: int, wanted: range, models: Callable[[], Mapping[str, Any]]
    ) -> None:
        """An iteration begins after `step`. `models` returns the kept modules by name."""
        self._next_step = step + 1
        if self._profiler and step + 1 not in wanted:
            self.finish(min(step, wanted[-1]))
        elif self._profiler:
            self._step.close()
            self._steps.append(step)
        elif step + 1 in wanted and self.has_rival:
            _send(step + 1, Recording.of_note(_RIVAL))
        elif step + 1 in wanted:
            self._start(models())
        if self._profiler:
            self._step.enter_context(record_function(STEP))

    def yield_to_script(self) -> None:
        """The script is making a profiler, and torch can run only one."""
        self.has_rival = True
        if self._profiler:
            self._stop()
            _send(self._next_step, Recording.of_note(_RIVAL))

    def _start(self, models: Mapping[str, Any]) -> None:
        profiler = torch.profiler.profile()
        profiler.start()
        self.has_rival = False  # `yield_to_script` has taken this profiler for the script's.
        self._profiler = profiler
        self._steps = []
        self._began_ns = time.monotonic_ns()
        if self.has_compiled:
            return
        for name, model in reversed(list(models.items())):
            prefix = name.removeprefix("self.") if len(models) > 1 else ""
            self._names |= {id(each): path for path, each in model.named_modules(prefix=prefix)}
        self._hooks.enter_context(register_module_forward_pre_hook(self._enter_module))
        self._hooks.enter_context(register_module_forward_hook(self._leave, always_call=True))

    def _enter_module(self, module: torch.nn.Module, _inputs: object) -> None:
        if id(module) in self._names:
            self._open.append(ExitStack())
            self._open[-1].enter_context(record_function(MODULE + self._names[id(module)]))

    def _leave(self, module: torch.nn.Module, _inputs: object, _output: object) -> None:
        if id(module) in self._names and self._open:
            self._open.pop().close()

    def _stop(self) -> torch.profiler.profile:
        profiler, self._profiler = self._profiler, None
        assert profiler
        self._step.close()
        self._hooks.close()
        self._names = {}
        profiler.stop()
        return profiler

    def finish(self, step: int) -> None:
        """Sends the recording, if there is one. The running iteration has ended with `step`."""
        if not self._profiler:
            return
        profiler = self._stop()
        try:
            with muted(), tempfile.TemporaryDirectory(prefix="teson-profile-") as folder:
                trace = Path(folder, "trace.json")
                profiler.export_chrome_trace(str(trace))
                events = json.loads(trace.read_bytes().decode(errors="replace"))["traceEvents"]
            recordings = recordings_of(events, self._began_ns)
        except (OSError, RuntimeError, ValueError, LookupError) as error:  # Training goes on.
            _send(step, Recording.of_note(f"torch's trace could not be read: {error}"))
            return
        for number, recording in zip([*self._steps, step], recordings):
            if self.has_compiled:
                recording.notes.append("the script uses torch.compile, so modules are not named")
            _send(number, recording)


def _send(step: int, recording: Recording) -> None:
    names = vars(recording) | {"texts": list(recording.texts), "spans": None}
    text = json.dumps(names, ensure_ascii=False).encode(errors="replace")
    spans = (native.Span * len(recording.spans))(*recording.spans)
    process.worker().library.teson_script_profiled(step, text, spans, len(spans))


current = Recorder()
