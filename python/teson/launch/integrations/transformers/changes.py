"""Trainers collect metrics in their attributes. An item does that on one worker, so its changes
are taken back, travel with its value, and are made on all workers in the order of the items.

That equals one process unless an item reads what an earlier one has changed. To find that out, the
item works on copies that count their reads.
"""

from __future__ import annotations

import collections
from collections.abc import Container, Iterator
from typing import Any, NamedTuple

import torch

from teson.actor import names
from teson.launch import Refusal
from teson.launch.state.attributes import NOT_STATE, is_metric
from teson.launch.state.values import digest, is_data

_MISSING: Any = object()


@names.stored_as("teson.launch.trainer_changes:Change")
class AttributeChange(NamedTuple):
    path: tuple[Any, ...]  # the keys that lead to the value
    operation: str  # "set", "add", "extend", "update" or "call"
    operand: Any


class _TrackedNumber:
    """A number that knows what has been added to it."""

    added: Any = 0
    additions = 0

    def __add__(self, other: Any) -> Any:
        number = other.item() if isinstance(other, torch.Tensor) and other.ndim == 0 else other
        if not isinstance(number, (int, float)):
            return NotImplemented
        total: _TrackedNumber = _tracked(plain(self) + number)
        total.added, total.additions = self.added + number, self.additions + 1
        return total


class _TrackedInt(_TrackedNumber, int):
    pass


class _TrackedFloat(_TrackedNumber, float):
    pass


class _TrackedList(list[Any]):
    is_read = False

    def __init__(self, original: Any = ()) -> None:
        super().__init__(original)
        self._given = super().__len__()

    def __len__(self) -> int:
        self.is_read = True
        return super().__len__()

    def __iter__(self) -> Iterator[Any]:
        self.is_read = True
        return super().__iter__()

    def __getitem__(self, index: Any) -> Any:
        is_own = isinstance(index, int) and self._given - super().__len__() <= index < 0
        self.is_read |= not is_own  # An item may look back at what it has appended.
        return super().__getitem__(index)


class _TrackedDict(dict[Any, Any]):
    def __init__(self, original: Any = ()) -> None:
        super().__init__((key, _tracked(item)) for key, item in dict(original).items())
        self.reads: collections.Counter[Any] = collections.Counter()
        is_counter = isinstance(original, collections.Counter)
        self.default_factory = int if is_counter else getattr(original, "default_factory", None)

    def __getitem__(self, key: Any) -> Any:
        self.reads[key] += 1
        if key not in self and self.default_factory:
            self[key] = _tracked(self.default_factory())
        return super().__getitem__(key)

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key] if key in self else _tracked(default)


class _TrackedMetric:
    """Holds back the updates of a metric, as torchmetrics defines one."""

    def __init__(self, metric: Any) -> None:
        self.metric = metric
        self.updates: list[Any] = []

    def update(self, *arguments: Any, **keywords: Any) -> None:
        self.updates.append((arguments, keywords))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.metric, name)


_TRACKED: dict[type, Any] = {
    int: _TrackedInt,
    float: _TrackedFloat,
    list: _TrackedList,
    dict: _TrackedDict,
    collections.defaultdict: _TrackedDict,
    collections.Counter: _TrackedDict,
    collections.deque: collections.deque,  # without its bound, so that appends show
}


def _tracked(value: Any) -> Any:
    if is_metric(value):
        return _TrackedMetric(value)
    return _TRACKED[type(value)](value) if type(value) in _TRACKED else value


def plain(value: Any) -> Any:
    """The value without tracked copies in it."""
    if isinstance(value, _TrackedDict) or type(value) is dict:
        return {key: plain(item) for key, item in value.items()}
    if type(value) in (list, _TrackedList):
        return [plain(item) for item in list.__iter__(value)]
    return value.real if isinstance(value, (_TrackedInt, _TrackedFloat)) else value


def _changes(
    path: tuple[Any, ...], old: Any, new: Any, reads: int
) -> Iterator[tuple[AttributeChange, bool]]:
    """With each change, whether the item has also read the value."""
    if isinstance(new, _TrackedMetric):
        yield from ((AttributeChange(path, "update", each), False) for each in new.updates)
    elif isinstance(new, _TrackedNumber) and new.additions:
        yield AttributeChange(path, "add", new.added), reads > new.additions
    elif isinstance(new, _TrackedDict) or (isinstance(new, dict) and old is _MISSING and new):
        for key, item in new.items():
            before = old.get(key, _MISSING) if isinstance(old, dict) else _MISSING
            yield from _changes((*path, key), before, item, getattr(new, "reads", {}).get(key, 0))
    elif isinstance(new, (_TrackedList, collections.deque)) or (
        type(new) is list and old is _MISSING
    ):
        is_read = getattr(new, "is_read", False)
        before, items = list(old) if isinstance(old, (list, collections.deque)) else [], list(new)
        if len(items) < len(before) or any(a is not b for a, b in zip(before, items)):
            yield AttributeChange(path, "set", plain(items)), is_read
        elif len(items) > len(before):
            yield AttributeChange(path, "extend", plain(items[len(before) :])), is_read
    elif new is not old and is_data(plain(new)) and digest(plain(new)) != digest(old):
        # A flag or a cache is read to see whether it has been set.
        is_latch = old is _MISSING or old is None or isinstance(old, bool)
        yield AttributeChange(path, "set", plain(new)), reads > 0 and not is_latch


class AttributeRecorder:
    """Records what one item reads and changes of a trainer's attributes."""

    def __init__(self, trainer: Any, scratch: dict[str, Any]) -> None:
        """`scratch`: attributes to set for the item alone."""
        self.reads: collections.Counter[str] = collections.Counter()
        self.calls: list[AttributeChange] = []  # of methods, held back for all workers
        self._variables, self._scratch = vars(trainer), scratch
        self._before = dict(self._variables)
        tensors = {k: v for k, v in self._before.items() if isinstance(v, torch.Tensor)}
        self._versions = {name: tensor._version for name, tensor in tensors.items()}
        copies = {k: _tracked(v) for k, v in self._before.items() if k not in NOT_STATE}
        self._variables.update(copies, **scratch)
        self._given = dict(self._variables)

    def finish(self, has_siblings: bool, counters: Container[str] = ()) -> list[AttributeChange]:
        """Undoes the changes and returns them. Raises Refusal if the item `has_siblings` and has
        both read and changed an attribute, other than the `counters`."""
        after = dict(self._variables)
        changes = self.calls
        self._variables.clear()
        self._variables.update(self._before)
        for name, new in after.items():
            old = self._before.get(name, _MISSING)
            if name in self._scratch or name in NOT_STATE:
                continue
            found = list(_changes((name,), old, new, self.reads[name]))
            is_carried = has_siblings and name not in counters and any(read for _, read in found)
            if is_carried or (name in self._versions and old._version != self._versions[name]):
                raise Refusal(
                    f"a microbatch has read and changed the trainer's `{name}`, but microbatches "
                    "run side by side on several workers. Only add to it or append to it, derive "
                    "it from self.state.global_step, or change it in a callback"
                )
            changes += (change for change, _ in found)
            if not found and new is not self._given.get(name):
                self._variables[name] = new  # a cache, such as a loss module made on first use
        return changes


def apply_changes(trainer: Any, changes: list[AttributeChange]) -> None:
    def entry(owner: Any, key: Any, default: Any) -> Any:
        has_default = isinstance(owner, collections.defaultdict)
        return owner[key] if has_default else owner.setdefault(key, default)

    for (*parents, last), operation, operand in changes:
        owner = vars(trainer)
        for key in parents:
            owner = entry(owner, key, {})
        if operation == "set":
            owner[last] = operand
        elif operation == "call":
            getattr(trainer, last)(operand)
        elif operation == "update":
            owner[last].update(*operand[0], **operand[1])
        elif operation == "add":
            owner[last] = owner.get(last, 0) + operand
        else:
            entry(owner, last, []).extend(operand)
