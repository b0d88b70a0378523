"""Decides on which workers a Trainer's callbacks run.

Reporting events, such as `on_log`, run on the leader, and all workers then get the callbacks'
changes. Any other event may change the model, and so runs on every worker, with
`is_world_process_zero` true only on the leader. `on_substep_end` is part of its microbatch.
"""

# transformers has few type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import copy
import os
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from transformers.trainer_callback import (
    CallbackHandler,
    DefaultFlowCallback,
    PrinterCallback,
    TrainerCallback,
    TrainerControl,
    TrainerState,
)
from transformers.training_args import TrainingArguments

from teson.launch import StateDict, current
from teson.launch.main_process import guards
from teson.launch.state.attributes import Attributes, attributes_of, load_attributes
from teson.launch.state.bulk import UnchangedData
from teson.launch.state.values import SAMPLED_ABOVE, as_data, change_marker, restore

from .guarded_state import GuardedState
from .trackers import Trackers, is_tracker, record_for_report

_REPORTING = ("on_log", "on_save", "on_evaluate", "on_predict")
_BEGINNING = ("on_init_end", "on_train_begin")
# These events are too early or too frequent for the workers to synchronize after them.
_UNSYNCHRONIZED = ("on_init_end", "on_prediction_step")


def _handles(callback: TrainerCallback, event: str) -> bool:
    return getattr(getattr(callback, event, None), "__func__", None) is not getattr(
        TrainerCallback, event, 0
    )


def _state_in(event: str, callback: TrainerCallback, unchanged: UnchangedData) -> Attributes:
    """Returns the callback's attributes, without long lists unless the callback handles `event`.

    The census finds changes to long lists faster."""
    attributes = getattr(callback, "__dict__", {})
    if not _handles(callback, event):
        attributes = {
            name: value
            for name, value in attributes.items()
            if type(value) is not list or len(value) <= SAMPLED_ABOVE
        }
    return attributes_of(attributes, unchanged.has)


class LineProgressCallback(PrinterCallback):
    """Replaces the Trainer's progress bar, since the run has a progress line of its own."""

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: Any = None,
        **details: Any,
    ) -> None:
        # PrinterCallback, unlike the bar, would remove "total_flos" from the shared `logs`.
        super().on_log(args, state, control, dict(logs), **details)


class JobCallbackHandler(CallbackHandler):
    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._start()

    @classmethod
    def adopt(cls, handler: Any) -> None:
        """Converts the handler of a Trainer subclass that has installed its own handler."""
        if not isinstance(handler, cls):
            handler.__class__ = type(type(handler).__name__, (cls, type(handler)), {})
            handler._start()

    def _start(self) -> None:
        self.trackers = Trackers()
        self.unchanged_data = UnchangedData()  # This object covers the trainer's attributes too.
        self._guarded = GuardedState()
        # `epoch_start` has the epoch and step that the running epoch's `on_epoch_begin` saw.
        # `entering` has the saved values that this event must see on a restarted worker.
        self.epoch_start: StateDict = {}
        self.entering: StateDict | None = None
        self.substeps: list[StateDict] = []  # the results of `end_microbatch` that are yet to apply

    def end_microbatch(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> StateDict:
        """Calls `on_substep_end` within an item, and returns the flags that it has changed."""
        before = {name: flag for name, flag in vars(control).items() if type(flag) is bool}
        roles = state.is_world_process_zero, state.is_local_process_zero
        state.is_world_process_zero = state.is_local_process_zero = True  # as any guard in an item
        after = vars(super().call_event("on_substep_end", args, state, control))
        changed = {name: after[name] for name in before if after[name] != before[name]}
        state.is_world_process_zero, state.is_local_process_zero = roles
        vars(control).update(before)
        return changed

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **details: Any
    ) -> Any:
        if current.runner().is_local:
            return super().on_substep_end(args, state, control, **details)
        vars(control).update(self.substeps.pop(0) if self.substeps else {})
        return control

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **details: Any
    ) -> Any:
        vars(state).update(self.entering or {})
        self.epoch_start = {"epoch": state.epoch, "global_step": state.global_step}
        self.entering = None
        return super().on_epoch_begin(args, state, control, **details)

    def call_event(
        self,
        event: str,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **details: Any,
    ) -> Any:
        runner = current.runner()
        callbacks = [each for each in self.callbacks if _handles(each, event)]
        call = partial(self._call, callbacks, event, args, state, control, details)
        if all(type(each) is DefaultFlowCallback for each in callbacks):
            return call()
        if runner.is_local:
            # If a callback has called the trainer on all workers, only the leader reports.
            is_silent = runner.defers_to_leader and event in _REPORTING
            return control if is_silent else call()
        if event in _REPORTING:
            self._report(event, call, state, control, details)
            return control
        if event in _UNSYNCHRONIZED:
            with runner.locally(event, replicated=True):
                return call(is_everywhere=True)
        is_shared = runner.workers.count > 1 and event not in _BEGINNING
        with self._guarded.event():
            with runner.locally(event, replicated=True):
                with guards.announcing(self._guarded.on_guard) if is_shared else nullcontext():
                    control = call(is_everywhere=True)
            self._follow_leader(control)
        return control

    def _follow_leader(self, control: TrainerControl) -> None:
        """Adopts the leader's TrainerControl, since a callback may decide by its own clock."""
        runner = current.runner()
        offer = self._guarded.offer() if runner.workers.leads else ()
        # An empty offer adds no element, since stored witnesses have hashed only the first two
        # elements.
        own: tuple[Any, ...] = vars(control), self.trackers.runs, *offer
        flags, self.trackers.runs, *offered = runner.from_leader(own)
        if offered:
            self._guarded.take(*offered)
        restore(vars(control), flags)

    def _call(
        self,
        callbacks: list[TrainerCallback],
        event: str,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        details: dict[str, Any],
        is_everywhere: bool = False,
    ) -> Any:
        runner = current.runner()
        leads = runner.workers.leads and not runner.workers.rehearses
        runner.script.surroundings.absent.check_leader()
        is_main = leads
        if runner.is_local and not runner.is_in_item:
            is_main = not runner.defers_to_leader

        def tell(listeners: list[TrainerCallback], name: str, **keywords: Any) -> Any:
            handler = copy.copy(self)
            handler.callbacks = listeners
            return super(JobCallbackHandler, handler).call_event(
                name, args, state, control, **keywords
            )

        # Any worker may become the leader, and then needs what the first events have set up.
        is_guarded = event in _BEGINNING and is_everywhere
        state.is_world_process_zero = state.is_local_process_zero = is_guarded or is_main
        if event == "on_log" and leads:
            record_for_report(runner.workers.step, details["logs"])
        trackers = list(filter(is_tracker, callbacks))
        tracks = trackers and leads and not os.environ.get("TESON_NO_TRACKERS")
        for each in callbacks:
            if not is_tracker(each):
                with guards.answering(None if is_guarded else is_main):
                    control = tell([each], event, **details)
            elif tracks and each is trackers[-1]:
                for tracker in trackers:
                    self.trackers.begin(tracker, partial(tell, [tracker], "on_train_begin"))
                if event == "on_log":
                    served = self.trackers.fill_gap(args, state, control)
                    log = partial(tell, [t for t in trackers if t is not served], event, **details)
                    self.trackers.log_once(state.global_step, details["logs"], log)
                elif event != "on_train_begin":
                    tell(trackers, event, **details)
        return control

    def _report(
        self,
        event: str,
        call: Callable[[], Any],
        state: TrainerState,
        control: TrainerControl,
        details: dict[str, Any],
    ) -> None:
        """Makes the `call` of an event on the leader, and gives all workers the call's changes."""
        first_line = max(len(state.log_history) - 1, 0)
        has_run_here = False

        def states() -> list[Attributes]:
            return [_state_in(event, each, self.unchanged_data) for each in self.own_callbacks()]

        def report() -> StateDict:
            nonlocal has_run_here
            has_run_here = True
            mark = partial(change_marker, held=[])
            before = [{name: mark(v) for name, v in each.items()} for each in states()]
            flags = vars(call())
            self.unchanged_data.drop_changed(is_quick=event == "on_log")
            changed = [
                {name: value for name, value in now.items() if mark(value) != old.get(name)}
                for now, old in zip(states(), before)
            ]
            return {
                "control": flags,
                "lines": as_data(state.log_history[first_line:]),
                "details": as_data(details),
                "callbacks": changed,
                "runs": self.trackers.runs,
            }

        result = current.runner().once(report)
        restore(vars(control), result["control"])
        if has_run_here:
            return
        state.log_history[first_line:] = result["lines"]
        self.trackers.runs = result["runs"]
        for name, value in details.items():
            restore(value, result["details"][name])
        self.load_own_state(result["callbacks"])

    def handles(self, event: str) -> bool:
        """Whether any callback does something at this event."""
        return any(_handles(each, event) for each in self.callbacks)

    def own_callbacks(self) -> list[TrainerCallback]:
        return [each for each in self.callbacks if not is_tracker(each)]

    def own_state(self) -> list[Attributes]:
        return [attributes_of(each, self.unchanged_data.has) for each in self.own_callbacks()]

    def load_own_state(self, states: list[Attributes]) -> None:
        for callback, attributes in zip(self.own_callbacks(), states):
            load_attributes(callback, attributes)
