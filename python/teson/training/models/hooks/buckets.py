"""Gathers, releases and reduce-scatters buckets. Reading a released parameter is an error."""

from __future__ import annotations

import bisect
import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from .gradients import Gradients
from .weights import Entry

REMEDY = (
    "cluster.share follows the first microbatch, and this one takes another path through the "
    "model. Register the parameter on the module that uses it too, name a module around both in "
    'cluster.buckets, or set cluster.share = "update" (docs/guides/own_model.md)'
)


class _Reads(TorchDispatchMode):
    supports_higher_order_operators = True

    def __init__(self, storages: dict[int, int], on_read: Callable[[int], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._storages, self._on_read = storages, on_read

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled under this mode, and importing Dynamo takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for value in tree_leaves((args, kwargs)):
            if isinstance(value, torch.Tensor) and torch._C._has_storage(value):
                index = self._storages.get(value.untyped_storage()._cdata)
                if index is not None:
                    self._on_read(index)
        return func(*args, **(kwargs or {}))


class Buckets:
    """Python's side of TesonBuckets. Indices are those of `entries`."""

    def __init__(
        self, library: ctypes.CDLL, call: Any, entries: list[Entry], gradients: Gradients
    ) -> None:
        self.library, self._entries, self._gradients = library, entries, gradients
        self._cuts: list[int] = call.cuts[: call.bucket_count + 1]
        # Frozen parameters beyond the last cut are always there.
        self.bucket_of = {
            index: bisect.bisect_right(self._cuts, entry.offset) - 1
            for index, entry in enumerate(entries)
            if entry.offset < self._cuts[-1]
        }
        # Those of experts that stay with their owners. Each has one entry, which is the value.
        self.staying = {self.bucket_of[i]: i for i, entry in enumerate(entries) if entry.stays}
        self._members: list[list[int]] = [[] for _ in self._cuts[1:]]
        for index, bucket in self.bucket_of.items():
            self._members[bucket].append(index)
        self._storages = [entry.tensor.untyped_storage()._cdata for entry in entries]
        self._errors = [
            f"{entry.name} is read while it is not gathered: {REMEDY}" for entry in entries
        ]
        self._set_error = getattr(library, "teson_guard_storage", lambda *_: 0)
        self._has_guards = bool(self._set_error(ctypes.c_void_p(self._storages[0]), None))
        self.present: set[int] = set()
        for bucket in range(len(self._members)):
            self._guard(bucket, is_released=True)
        self.begin(call)

    def begin(self, call: Any) -> None:
        self._handle = ctypes.c_void_p(call.buckets)
        self._has_whole_gradient = bool(call.gradient)

    def of(self, indices: Iterable[int]) -> set[int]:
        return {self.bucket_of[index] for index in indices if index in self.bucket_of}

    def kinds(self, bucket: int) -> set[str]:
        return {self._entries[index].kind for index in self._members[bucket]}

    def gather(self, upcoming: ctypes.Array[ctypes.c_size_t], first: int = 0) -> None:
        """Waits for bucket `upcoming[first]`, and prefetches those that follow it."""
        start = ctypes.byref(upcoming, first * ctypes.sizeof(ctypes.c_size_t))
        count = ctypes.c_size_t(len(upcoming) - first)
        check(self.library.teson_gather(self._handle, start, count))
        self.present.add(upcoming[first])
        self._guard(upcoming[first], is_released=False)
        for index in self._members[upcoming[first]]:
            self._entries[index].refresh()

    def release(self, bucket: int) -> None:
        """Under cluster.share = "gradients", the memory stays."""
        self._guard(bucket, is_released=True)
        self.present.remove(bucket)
        self.library.teson_drop(self._handle, ctypes.c_size_t(bucket))

    def scatter(self, bucket: int) -> None:
        address = None
        if not self._has_whole_gradient:
            slot = ctypes.c_void_p()
            opens = self.library.teson_open_gradient
            check(opens(self._handle, ctypes.c_size_t(bucket), ctypes.byref(slot)))
            address = (slot.value or 0) - self._cuts[bucket] * torch.float32.itemsize
        self._gradients.collect(self._members[bucket], address)
        check(self.library.teson_scatter(self._handle, ctypes.c_size_t(bucket)))

    @contextmanager
    def watching(self, on_read: Callable[[int], None]) -> Iterator[None]:
        """Reports each entry that an operator is about to read. Compiled code runs eagerly."""
        stance: Any = nullcontext()
        if is_dynamo_loaded():
            stance = torch.compiler.set_stance("force_eager")
        with stance, _Reads({self._storages[i]: i for i in self.bucket_of}, on_read):
            yield

    def checking(self) -> AbstractContextManager[None]:
        """Without rank_torch.so, storages cannot refuse a read, so every operator is checked."""
        return nullcontext() if self._has_guards else self.watching(self._check_present)

    def _check_present(self, index: int) -> None:
        if self.bucket_of[index] not in self.present:
            raise RuntimeError(self._errors[index])

    def _guard(self, bucket: int, is_released: bool) -> None:
        for index in self._members[bucket]:
            error = self._errors[index].encode() if is_released else None
            self._set_error(ctypes.c_void_p(self._storages[index]), error)


def is_dynamo_loaded() -> bool:
    return "torch._dynamo" in sys.modules


def check(succeeded: int) -> None:
    if not succeeded:
        raise ConnectionError("a collective of this replica has failed")
