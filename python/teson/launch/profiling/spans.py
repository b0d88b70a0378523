"""Turns a trace of torch's profiler into the recordings of teson/profile/recording.h."""

from __future__ import annotations

import bisect
import collections
import dataclasses
import enum
from collections.abc import Iterator
from typing import Any, NamedTuple

from teson.launch.runtime.native import Span

# These begin the names of Tesón's own marks.
STEP = "teson::step"
PHASE = "teson::phase "
WAIT = "teson::wait "
MODULE = "teson::module "
_BACKWARD = "autograd::engine::evaluate_function: "
_TORCH_PHASES = {"enumerate(DataLoader)": "data loading", "Optimizer.step": "optimizer"}
_ON_GPU = ("kernel", "gpu_memcpy", "gpu_memset")

Event = dict[str, Any]  # of Chrome's trace format, with times in microseconds


class Kind(enum.IntEnum):
    """profile::Kind."""

    STEP = 0
    PHASE = 1
    FORWARD = 2
    BACKWARD = 3
    WAIT = 5


class _Call(NamedTuple):
    """An interval, and the rows in which its time counts."""

    begin: float
    end: float
    kind: Kind
    name: str
    module: str = ""


@dataclasses.dataclass
class Recording:
    """profile::Recording. `texts` has each text's index."""

    texts: dict[str, int] = dataclasses.field(default_factory=lambda: {"": 0})
    tracks: list[str] = dataclasses.field(default_factory=lambda: ["step loop"])
    timeline: int = 0
    spans: list[Span] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)

    @staticmethod
    def of_note(problem: str) -> Recording:
        return Recording(spans=[Span(kind=Kind.PHASE)], notes=[f"nothing is recorded: {problem}"])

    def add(self, call: _Call, track: int, shift_ns: int) -> None:
        name = self.texts.setdefault(call.name, len(self.texts))
        module = self.texts.setdefault(call.module, len(self.texts))
        begin, end = (round(1000 * each) + shift_ns for each in call[:2])
        self.spans.append(Span(begin, end, 0, name, module, 0, track, call.kind))


def recordings_of(events: list[Event], began_ns: int) -> list[Recording]:
    """Returns one for each STEP. The first of these began at `began_ns` of the monotonic clock."""
    events = [each for each in events if each.get("ph") == "X"]
    events.sort(key=lambda each: (each["ts"], -each["dur"]))
    on_host, callers = _host_calls(events)
    steps = [each for each in on_host if each.kind == Kind.STEP]
    shift_ns = began_ns - round(1000 * steps[0].begin)
    streams = _kernels(events, callers)
    recordings = []
    for step in steps:
        recording = Recording()
        calls = [each for each in on_host if step.begin <= each.begin < step.end]
        for call in calls:
            recording.add(call, 0, shift_ns)
        for track, (stream, kernels) in enumerate(streams.items(), 1):
            recording.tracks.append(f"GPU stream {stream}")
            spans = [each for each in kernels if each.end > step.begin and each.begin < step.end]
            if track == 1:  # The step's time is that of the stream with the most kernels.
                recording.timeline = track
                spans = [each._replace(begin=max(each.begin, step.begin)) for each in spans]
                spans = [step, *spans, *_idle_times(spans, calls)]
            for span in spans:
                recording.add(span, track, shift_ns)
        recordings.append(recording)
    return recordings


def _host_calls(events: list[Event]) -> tuple[list[_Call], dict[int, _Call]]:
    """Returns the host's spans, and for each operator's id the span in which its kernels count.

    An operator counts as part of the outermost one, and outside a pass as part of its phase. On a
    GPU, the backward pass has a thread of its own, for which the script's thread waits."""
    calls: list[_Call] = []
    callers: dict[int, _Call] = {}
    modules: dict[int, str] = {}  # by the sequence number of a forward operator
    enclosing: list[tuple[_Call, bool]] = []  # each with whether operators in it count apart
    for event in events:
        if event["cat"] not in ("cpu_op", "user_annotation"):
            continue
        while enclosing and enclosing[-1][0].end <= event["ts"]:
            enclosing.pop()
        outer, shows_operators = enclosing[-1] if enclosing else (None, False)
        arguments = event.get("args", {})
        number = arguments.get("Sequence number")
        call = _mark(event)
        if not call and outer and shows_operators and event["cat"] == "cpu_op":
            call = _Call(event["ts"], event["ts"] + event["dur"], Kind.FORWARD, event["name"])
            if call.name.startswith(_BACKWARD):
                name = call.name.removeprefix(_BACKWARD)
                call = call._replace(kind=Kind.BACKWARD, name=name, module=modules.get(number, ""))
            else:
                call = call._replace(module=outer.module)
        if call:
            calls.append(call)
            is_pass = event["name"].startswith((MODULE, PHASE + "forward and backward"))
            enclosing.append((call, is_pass))
        if caller := call or outer:
            callers[arguments.get("External id")] = caller
            if number is not None and caller.kind == Kind.FORWARD:
                modules[number] = caller.module
    return calls, callers


def _mark(event: Event) -> _Call | None:
    """Returns the span of a step, a phase or a module."""
    name: str = event["name"]
    interval = event["ts"], event["ts"] + event["dur"]
    if name == STEP:
        return _Call(*interval, Kind.STEP, "step")
    if name.startswith(MODULE):
        return _Call(*interval, Kind.FORWARD, "(Python in forward)", name.removeprefix(MODULE))
    if name.startswith(WAIT):
        return _Call(*interval, Kind.WAIT, name.removeprefix(WAIT))
    if name.startswith(PHASE):
        return _Call(*interval, Kind.PHASE, name.removeprefix(PHASE))
    if phase := _TORCH_PHASES.get(name.partition("#")[0]):
        return _Call(*interval, Kind.PHASE, phase)
    return None


def _kernels(events: list[Event], callers: dict[int, _Call]) -> dict[object, list[_Call]]:
    """Returns the kernels by stream, beginning with the stream that has the most."""
    streams = collections.defaultdict(list)
    for event in events:
        if event["cat"] not in _ON_GPU:
            continue
        kernel = _Call(event["ts"], event["ts"] + event["dur"], Kind.FORWARD, event["name"])
        caller = callers.get(event.get("args", {}).get("External id"))
        if caller and caller.kind in (Kind.FORWARD, Kind.BACKWARD):
            kernel = kernel._replace(kind=caller.kind, module=caller.module)
        elif caller and caller.kind != Kind.STEP:
            kernel = kernel._replace(kind=caller.kind, name=caller.name)
        streams[event["tid"]].append(kernel)
    return dict(sorted(streams.items(), key=lambda each: -len(each[1])))


def _idle_times(kernels: list[_Call], on_host: list[_Call]) -> Iterator[_Call]:
    """Gives the time between kernels to the host's phases. `on_host` begins with the step."""
    step = on_host[0]
    begins = [step.begin, *(each.end for each in kernels)]
    ends = [*(each.begin for each in kernels), step.end]
    for call in (each for each in on_host if each.kind in (Kind.PHASE, Kind.WAIT)):
        for gap in range(bisect.bisect(ends, call.begin), bisect.bisect(begins, call.end)):
            begin, end = max(call.begin, begins[gap]), min(call.end, ends[gap])
            if begin < end:
                yield call._replace(begin=begin, end=end)
