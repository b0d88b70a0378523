"""Tests whether a batch depends on the batches before it, in which case it cannot be dealt.

The probe loads a loader's second batch alone, as an owner would, and then after the first batch, as
plain Python would. It undoes all changes that this makes to the script's objects.
"""

from __future__ import annotations

import collections
import copy
import types
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy
import torch

from teson.launch import NamedObjects
from teson.launch.data.pipeline import Pipeline, are_equal
from teson.launch.state.census import (
    Census,
    Values,
    assign_all,
    differences_in,
    listed,
    recorded_at,
    runs_in_threads,
)
from teson.launch.state.holders import MEMBERS_MAX, WHOLE, Array, Elements, Holder, RandomGenerator
from teson.launch.state.values import digest

from .makers import iterators_in, makers_of
from .requests import Request, answer

_FAR_AHEAD = 1_000_003  # The probe adds this to a counter, to pass thresholds such as a warm-up.
_NUMBERS = (int, float)
_COPIED_BYTES_MAX = 128 << 20  # of all large arrays together
_Digests = dict[str, int]  # of a batch, by the name of each part


class Verdict(NamedTuple):
    """What a probe has found. Both texts are empty if a batch follows from its indices."""

    state: str = ""  # why every worker must load every batch
    unrepeatable: str = ""  # the parts in which two loads of one batch have differed


class _RunsModel(BaseException):
    """Ends a probe, past the `except Exception` of a data set that skips bad samples."""


class _CopiedArray(Array):
    """A large array or tensor that is compared and copied whole, so that changes can be undone."""

    def _is_small(self) -> bool:
        return True

    def _quick_mark(self) -> object:
        return digest(self.value)


class _HostCensus(Census):
    """A census that never reads a GPU's memory, which a forked loader worker cannot do."""

    _copied_bytes = 0

    def _make(self, value: object, parent: Holder) -> Holder:
        if issubclass(type(value), torch.optim.Optimizer):
            return Holder(value)
        if issubclass(type(value), torch.Tensor) and not _is_host_data(value):
            return Holder(value)
        holder = super()._make(value, parent)
        if type(holder) is not Array or holder.is_dormant or not _is_large_and_private(value):
            return holder
        if self._copied_bytes + holder.value.nbytes <= _COPIED_BYTES_MAX:
            self._copied_bytes += holder.value.nbytes
            holder = _CopiedArray(value)
            holder.record()
        return holder


def _is_host_data(tensor: Any) -> bool:
    return type(tensor) is torch.Tensor and tensor.is_cpu


def _is_large_and_private(array: Any) -> bool:
    """Undoing a change in shared memory would take back the writes of other processes."""
    if type(array) is torch.Tensor:
        return array.numel() > MEMBERS_MAX and not array.is_shared()  # type: ignore[no-untyped-call]
    whole = array.base if type(array.base) is numpy.ndarray else array
    is_plain = array.flags.writeable and not array.dtype.hasobject
    return bool(array.size > MEMBERS_MAX and is_plain and whole.flags.owndata)


class _Trial:
    """Loads batches, and notes and undoes the changes that loading makes."""

    def __init__(self, load: Callable[[Any], Any], makers: NamedObjects) -> None:
        self._load = load
        self._makers = makers
        self.census = _HostCensus(lambda: makers)
        self.census.update(is_thorough=False)
        self._undo: list[Values] = []
        self.overwritten: Values = {}  # the values that the latest changes have replaced

    def load(self, request: object) -> tuple[_Digests, Values]:
        """Returns the digests of a batch, and the changes that loading it has made."""
        return _digests(self._load(request)), self._take_changes()

    def _take_changes(self) -> Values:
        changed = self.census.changed(is_thorough=False)
        if runs_in_threads():  # Another thread's changes must stay.
            own = set().union(*map(self.census.inside, self._makers.values()))
            changed = [each for each in changed if each in own]
        changes = differences_in(changed)
        self.overwritten = recorded_at(changes)
        self._undo.append(self.overwritten)
        self.census.accept(changed)
        return changes

    def undo(self) -> None:
        self._take_changes()
        while self._undo:
            for (holder, key), value in self._undo.pop().items():
                if type(holder).assign is not Holder.assign:
                    holder.assign(key, value)
        self.census.update(is_thorough=False)


def _digests(batch: object) -> _Digests:
    if isinstance(batch, Mapping):
        return {str(name): digest(part) for name, part in batch.items()}
    if isinstance(batch, (list, tuple)):
        return {f"batch[{index}]": digest(part) for index, part in enumerate(batch)}
    return {"batch": digest(batch)}


def _depends_on(names: list[str]) -> Verdict:
    if not names:
        return Verdict(state="a batch depends on the batches before it")
    return Verdict(state=f"loading a batch changes {listed(names)}")


def probe(
    load: Callable[[Any], Any], dataset: object, collator: object, first: object, second: object
) -> tuple[Verdict, _Digests]:
    """Returns the verdict, and the digests of the `second` batch."""

    def refuse_weights(module: torch.nn.Module, _: object) -> None:
        # The model changes from step to step, and its shards need each other for a pass.
        if next(module.parameters(), None) is not None:
            raise _RunsModel(type(module).__name__)

    try:
        with torch.nn.modules.module.register_module_forward_pre_hook(refuse_weights):
            return _compare(load, dataset, collator, first, second)
    except _RunsModel as model:
        return Verdict(state=f"loading a batch runs a {model}"), {}


def _compare(
    load: Callable[[Any], Any], dataset: object, collator: object, first: object, second: object
) -> tuple[Verdict, _Digests]:
    makers = makers_of(dataset, collator)
    if iterators := iterators_in(makers):
        return Verdict(state=f"loading a batch may advance {listed(iterators)}"), {}
    pipeline = Pipeline()
    pipeline.search(dataset, collate_fn=collator)
    before = pipeline.state()
    trial = _Trial(load, makers)
    try:
        alone, _ = trial.load(second)
        has_state = not are_equal(before, pipeline.state())
        trial.undo()
        _, at_first = trial.load(first)  # This also sets up what is made on first use.
        # A running maximum may change with the first batch, and not with the second.
        numbers = {
            place: new
            for place, new in at_first.items()
            if type(new) in _NUMBERS
            and type(trial.overwritten[place]) in _NUMBERS
            and _is_makers(place[0], makers)
        }
        in_order, changes = trial.load(second)
        names = _names(numbers | changes)
        if history := _history(at_first, changes, trial.census, makers):
            return _depends_on(history), alone
        if has_state:
            return _depends_on(names), alone

        numbers |= {
            place: new for place, new in changes.items() if type(new) is int or place in numbers
        }
        assign_all({x: new + _FAR_AHEAD for x, new in numbers.items() if type(new) in _NUMBERS})
        later: _Digests = {}
        try:
            later, at_reload = trial.load(second)
        except Exception:  # The counter may be an index.
            return _depends_on(names), alone
        buffers = _buffers(at_reload, makers)
        if alone == in_order == later:
            return _depends_on(buffers) if buffers else Verdict(), alone

        # A cache of unrepeatable samples grows at a second load, as a buffer does.
        names += buffers
        trial.undo()
        again, _ = trial.load(second)
        if again == alone and names:
            return _depends_on(names), alone
        loads = alone, in_order, later, again
        parts = [name for name in alone if len({each.get(name) for each in loads}) > 1]
        return Verdict(unrepeatable=listed(parts or ["batch"])), alone
    finally:
        trial.undo()
        trial.census.close()


def _names(changes: Values) -> list[str]:
    """Names the changed variables, and a container as a whole."""
    return [holder.name(key if holder.has_attributes else WHOLE) for holder, key in changes]


def _is_makers(holder: Holder, makers: NamedObjects) -> bool:
    """Whether an object is the script's or a maker's own, and not within a library's helper."""
    owner = holder.owner().value
    is_maker = any(owner is each for each in makers.values())
    is_data_set = issubclass(type(owner), torch.utils.data.Dataset)
    return is_maker or is_data_set or type(owner) is types.CellType or holder.is_scripts_own()


def _history(
    at_first: Values, at_second: Values, census: Census, makers: NamedObjects
) -> list[str]:
    """Names the changes that may affect a later batch, even if they have not affected this one.

    A data set may fill a cache: a dict, or a list whose length stays."""
    objects = list(makers.values())
    of_collator = census.inside(objects[-1])
    only_of_collator = of_collator - census.inside(objects[0])
    found: list[Holder] = [
        holder
        for holder, _ in at_second
        if type(holder) is RandomGenerator or (type(holder) is Elements and holder in of_collator)
    ]
    for holder, key in at_first | at_second:
        has_grown = type(holder) is Elements and key == WHOLE
        is_collators = not holder.has_attributes and holder in only_of_collator
        if (has_grown or is_collators) and _is_makers(holder, makers):
            found.append(holder)
    return [each.name() for each in found]


def _buffers(at_reload: Values, makers: NamedObjects) -> list[str]:
    """Names the containers that a second load of one batch has changed, as no cache would."""
    buffers = {
        (holder, key): new
        for (holder, key), new in at_reload.items()
        if type(new) not in _NUMBERS
        and (type(new) in (list, collections.deque) or not holder.has_attributes)
        and _is_makers(holder, makers)
    }
    return _names(buffers)


class _Probe(Request):
    def __init__(self, first: object, second: object) -> None:
        self.requests = first, second

    def answer(self, fetch: Callable[[Any], Any], dataset: object, collator: object) -> Any:
        def load(request: object) -> Any:
            return answer(fetch, dataset, collator, request)

        return probe(load, dataset, collator, *self.requests)


def probe_loader(loader: Any, first: object, second: object) -> Verdict:
    """Probes a map-style loader with two of its requests, in a loader worker if it has any."""

    def ask(requests: list[object], workers: int) -> Any:
        own = copy.copy(loader)  # A copy has no journal.
        generator = torch.Generator().manual_seed(workers)
        vars(own).update(batch_sampler=requests, num_workers=workers, generator=generator)
        vars(own).update(persistent_workers=False, pin_memory=False, _iterator=None)
        return list(own)[-1]

    found: tuple[Verdict, _Digests] = ask([_Probe(first, second)], min(loader.num_workers, 1))
    verdict, digests = found
    if loader.num_workers > 1 and verdict == Verdict():
        if _digests(ask([Request(), second], workers=2)) != digests:
            return Verdict(state="a batch depends on which of the loader's workers loads it")
    return verdict
