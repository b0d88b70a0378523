"""Keeps the kept modules equal on all workers, although each item runs on only one worker.

An item's changes to a module, such as BatchNorm statistics, are undone on the worker that computed
the item. The changes travel with the item's result, and all workers apply them after the round. A
change to another buffer is undone and reported, and the items are then computed in order. A change
to a tensor without a copy stops the job. A single worker computes its items in order anyway, and so
keeps their writes. step/side_effects.py covers all other objects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import contextmanager
from itertools import accumulate, compress, count
from operator import ne
from typing import Any

import numpy
import torch

from teson.launch import Refusal
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.norm_statistics import NormStatistics

from .holders import WHOLE, Array
from .model_index import REQUIRES_GRAD, TRAINING, VERSION, ModelIndex
from .values import stamp

Changes = dict[str, Any]
_COPIED_BYTES_MAX = 16 << 20  # of the buffers that a round can put back


def no_changes() -> Changes:
    # "numbers" stays empty, but is part of what stored witnesses have hashed.
    return {"statistics": {}, "numbers": {}, "tensors": {}, "trainable": {}}


def written_in(reports: list[Changes]) -> str:
    """Returns a phrase that names a tensor which an item has changed in place, or ""."""
    names = (each["written"] for each in reports if "written" in each)
    return next((f"a microbatch changes `{name}`" for name in names), "")


def _changed(old: Iterable[object], new: Iterable[object]) -> Iterator[int]:
    """Yields the indices at which both differ, without running Python code for the others."""
    return compress(count(), map(ne, old, new))


def _restore_order(parameters: dict[str, Any], order: list[str]) -> None:
    """Restores the order of parameters, since removing a parametrization moves its weight last."""
    if list(parameters.keys()) != order and parameters.keys() == set(order):
        parameters.update({name: parameters.pop(name) for name in order})


class Backup:
    """A copy of the tensors, arrays and dicts in a value, which can be put back in place."""

    def __init__(self, value: object) -> None:
        self._copies: list[tuple[Any, Any]] = []
        pending: list[Any] = [value]
        seen = {}  # This dict keeps the visited objects alive, so that their ids are not reused.
        for each in pending:
            if id(each) in seen:
                continue
            seen[id(each)] = each
            if is_ordinary(each) and not each.requires_grad:
                self._copies.append((each, each.clone()))
            elif type(each) is numpy.ndarray and each.flags.writeable:
                self._copies.append((each, each.copy()))
            elif isinstance(each, MutableMapping):
                self._copies.append((each, dict(each)))
                pending += each.values()
            elif isinstance(each, (list, tuple)):
                pending += each

    def restore(self) -> None:
        for original, copy in self._copies:
            if type(copy) is dict:
                original.clear()
                original.update(copy)
            else:
                Array(original).assign(WHOLE, copy)


class ItemIsolation:
    """Isolates the items of one round. Only the item of a `job.once` may change weights."""

    def __init__(
        self, index: ModelIndex, call: str, may_write: bool, compares: bool = False
    ) -> None:
        """With `compares`, buffers are hashed, which detects writes through `.data` too."""
        self._call = call
        self._may_write = may_write
        self._modules = index.modules
        self._orders = index.parameter_orders
        self._statistics = NormStatistics(index.norms)
        self._names = index.names.copy()  # `copy` avoids the slow `__hash__` of tensors.
        for statistic in self._statistics.buffers():
            self._names.pop(statistic, None)
        self._tensors = list(self._names)
        self._vectors = index.spectral_vectors
        buffers = (each for each in self._names if not isinstance(each, torch.nn.Parameter))
        self._buffers = list(buffers)
        self._compared = self._buffers if compares else []
        self._copies: dict[torch.Tensor, torch.Tensor] = {}  # made before the first item
        self.keeps_writes = False  # True where every worker computes all items, each only once
        self.is_single = False  # True for a single worker, whose items may yet be repeated
        self._kept: list[torch.Tensor] = []  # what the items of a single worker have written
        self._next = 0  # the item that may build on `_kept`

    def copy_buffers(self, bytes_max: float = _COPIED_BYTES_MAX) -> None:
        """Copies the smallest buffers, so that writes to them can be undone."""
        buffers = sorted(filter(is_ordinary, self._buffers), key=lambda each: each.nbytes)
        sizes = accumulate(each.nbytes for each in buffers)
        small = (each for each, size in zip(buffers, sizes) if size <= bytes_max)
        self._copies = {each: each.detach().clone() for each in small}

    def has_kept_all(self, items: int) -> bool:
        """Whether each of so many `items` has seen the writes of the earlier items."""
        return self.is_single and self._next == items

    def _take_back(self, tensor: torch.Tensor, changes: Changes) -> None:
        changes["written"] = self._names[tensor]
        if not self.keeps_writes:
            (self._kept.append if self.is_single else self._undo)(tensor)

    def _undo(self, tensor: torch.Tensor) -> None:
        if tensor not in self._copies:
            raise Refusal(
                f"a microbatch of {self._call} has changed {self._names[tensor]}, which cannot "
                "be undone. Make that change between steps, or give --in-order, with which every "
                "worker computes all microbatches"
            )
        tensor.detach().copy_(self._copies[tensor])

    @contextmanager
    def item(self, number: int = 0) -> Iterator[Changes]:
        """Surrounds an item. Afterwards, the yielded dict has the item's changes."""
        while self._kept and number != self._next:
            self._undo(self._kept.pop())
        self._next = number + 1 if number in (0, self._next) else 0
        if not (self._copies or self._kept or self.keeps_writes or self._may_write):
            self.copy_buffers()
        versions = list(map(VERSION, self._tensors))
        trained = list(map(REQUIRES_GRAD, self._tensors))
        modes = list(map(TRAINING, self._modules))
        statistics = self._statistics.pack()
        changes = no_changes()
        vectors = {vector: vector.clone() for vector in self._vectors}
        stamps = list(map(stamp, self._compared))
        with self._statistics.counting():
            yield changes
        for index in _changed(modes, map(TRAINING, self._modules)):
            self._modules[index].training = modes[index]
        for table, order in self._orders:
            _restore_order(table, order)
        if changed := self._statistics.take_back(statistics):
            changes["statistics"] = changed
        for index in _changed(versions, map(VERSION, self._tensors)):
            tensor = self._tensors[index]
            if tensor in vectors:
                # Spectral norm derives these vectors from the weights, so all items make the same
                # update, as all ranks do under DDP.
                changes["tensors"][index] = tensor.clone()
                tensor.copy_(vectors[tensor])
            elif self._may_write:
                changes["tensors"][index] = tensor.detach()
            else:
                self._take_back(tensor, changes)
        for index in _changed(trained, map(REQUIRES_GRAD, self._tensors)):
            if self._may_write:
                changes["trainable"][index] = not trained[index]
            else:
                self._tensors[index].requires_grad_(trained[index])
        for tensor, before in zip(self._compared, stamps):
            if stamp(tensor) != before:
                self._take_back(tensor, changes)

    @torch.no_grad()
    def merge(self, by_item: list[Changes]) -> None:
        """Applies the changes of all items in order, as a single process would have."""
        for changes in by_item:
            for index, value in changes["tensors"].items():
                self._tensors[index].copy_(value)
            for index, is_trained in changes["trainable"].items():
                self._tensors[index].requires_grad_(is_trained)
        self._statistics.merge([each["statistics"] for each in by_item if each["statistics"]])
