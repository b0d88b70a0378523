"""Batches that are loaded only where they are needed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from typing import Any, Protocol

import torch
from torch.utils._pytree import SequenceKey, register_pytree_node

from teson.launch import Refusal
from teson.launch.state.values import digest, map_leaves, on_host
from teson.launch.state.variables import module_variable

from .makers import Snapshot

_UNLOADED: Any = object()
LOAD_ALL_REMEDY = "start a new run with TESON_LOAD_ALL=1"


class Source(Protocol):
    """The pass over a loader from which deferred batches come."""

    name: str  # of the data set, for messages
    latest: Callable[[], DeferredBatch | None]  # returns the last batch that it has yielded

    def load(self, batch: DeferredBatch) -> Any:
        """Returns the loaded batch, in host memory."""

    def expect(self, owned: dict[int, list[int]], start: int) -> None:
        """Prefetches this worker's batches of the steps from position `start` on.

        `owned` has their indices within a step, for each number of batches that a step may have."""

    def expect_every(self, stride: int, start: int) -> None:
        """Prefetches every so many batches after position `start`."""

    def snapshot(self) -> Snapshot:
        """Returns the present settings of the data set and the collator."""


class DeferredBatch:
    """A batch that any worker can load. Every worker makes one for each batch, so it is light."""

    source: Source  # set once the batch is yielded
    # The owner's digest of the batch, and its number of tokens, are known after a load round.
    digest: int | None = None
    tokens = 0
    announced_after = -1  # the number of boundaries before that round
    measures: Sequence[float] = ()  # what else the owner has sent
    settings: Snapshot | None = None  # of the data set and collator, when the batch was yielded
    is_read_ahead = False  # whether the loader has yielded it during the previous step
    early_digest = 0  # of the batch as it was loaded then, if it was
    is_requested = False  # whether a loader worker has been asked for it
    is_held = False  # whether the script has got the batch, and so may have changed it
    rows: Any = None  # what a stream has yielded, in the place of indices
    fetched = _UNLOADED  # the batch in host memory, until `load` hands it out
    _value = _UNLOADED
    _own_digest: int | None = None
    _transfer: tuple[object, bool] | None = None

    def __init__(self, position: int, indices: Any) -> None:
        self.position = position
        self.indices = indices

    def _teson_identity(self) -> object:
        """Returns what a digest covers of this batch."""
        return list(self.indices)

    def to(self, device: object, non_blocking: bool = False) -> DeferredBatch:
        """Accelerate's loader calls this method, which takes effect once the batch is loaded."""
        self._transfer = device, non_blocking
        return self

    @property
    def is_fetched(self) -> bool:
        return self.fetched is not _UNLOADED

    @property
    def is_loaded(self) -> bool:
        return self._value is not _UNLOADED

    def fetch(self) -> Any:
        """Returns the batch without moving it to the device."""
        if self.is_loaded:
            return self._value
        if not self.is_fetched:
            self.fetched = self.source.load(self)
        return self.fetched

    def own_digest(self) -> int:
        """Returns the digest of the batch as it was loaded. An item may change the batch later."""
        if self._own_digest is None:
            self._own_digest = digest(on_host(self.fetch()))
        return self._own_digest

    def load(self) -> Any:
        """Returns what the loader would have yielded."""
        if not self.is_loaded:
            value = self.fetch()
            if self.digest is not None:
                self.own_digest()
            if self._transfer:
                send = module_variable("accelerate.data_loader", "send_to_device")
                value = send(value, *self._transfer)
            self._value = value
            self.fetched = _UNLOADED
        return self._value

    def replace(self, saved: Any) -> None:
        """Takes a saved copy of the batch in the place of what this worker would load."""
        own = self.fetch()
        if digest(own) == digest(saved):
            return
        self._own_digest = None
        if isinstance(own, MutableMapping):  # Its class may matter.
            own.clear()
            own.update(saved)
        else:
            self.fetched = saved

    def release(self) -> None:
        """Frees the batch, unless the script holds it. A later `load` loads it again."""
        if not self.is_held:
            self._value = self.fetched = _UNLOADED
            self.is_requested = False

    def forget(self) -> None:
        """Drops a batch that was loaded out of order."""
        self.release()
        self._own_digest = None

    def __reduce_ex__(self, protocol: Any) -> Any:
        raise Refusal(f"a batch that has not been loaded cannot be copied; {LOAD_ALL_REMEDY}")

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], _: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Serves `torch.cat(batches)`, which bypasses the methods of DeferredList."""
        arguments = [list(each) if type(each) is DeferredList else each for each in args]
        return func(*arguments, **map_leaves(_listed, kwargs or {}))


def _listed(value: object) -> object:
    return list(value) if type(value) is DeferredList else value


def loaded(item: Any) -> Any:
    """Returns the batch that a DeferredBatch stands for, and any other item as it is."""
    return item.load() if type(item) is DeferredBatch else item


def tokens_in(batch: object) -> int:
    """Returns the number of tokens that a run's metrics count for a batch."""
    if type(batch) is DeferredBatch:
        return batch.tokens
    if not isinstance(batch, Mapping):
        return 0
    ids = (batch.get(key) for key in ("input_ids", "completion_ids"))
    return sum(each.numel() for each in ids if isinstance(each, torch.Tensor))


def _held(item: Any) -> Any:
    """Works like `loaded`, for a batch that goes to the script."""
    if type(item) is DeferredBatch:
        item.is_held = True
    return loaded(item)


class DeferredList(list[Any]):
    """What `job.batched` yields. It loads its batches if the script reads them outside the job.

    Reading leaves the entries as they are. One worker may read alone, as in `job.once`, and must
    then hold the same load rounds as the others."""

    def __new__(cls, batches: Iterable[Any] = (), on_read: object = None) -> Any:
        """Libraries copy a container with `type(x)(values)`, which gives a plain list here."""
        return super().__new__(cls) if on_read else list(batches)

    def __init__(self, batches: Iterable[DeferredBatch], on_read: Callable[[], None]) -> None:
        super().__init__(batches)
        self._on_read = on_read

    def entries(self) -> list[Any]:
        """Returns the batches without loading them."""
        return list.copy(self)

    def _teson_identity(self) -> object:
        return self.entries()

    def copy(self) -> list[Any]:
        self._on_read()
        return list(map(_held, self.entries()))

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return self.copy()[index]
        return _held(super().__getitem__(index))

    def pop(self, index: Any = -1) -> Any:
        return _held(super().pop(index))

    def remove(self, value: object) -> None:
        del self[self.index(value)]

    def sort(self, *, key: Any = None, reverse: bool = False) -> None:
        keys = list(map(key, self)) if key else self.copy()
        order = sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse)
        entries = self.entries()
        self[:] = [entries[index] for index in order]

    def __radd__(self, other: list[Any]) -> list[Any]:
        return other + self.copy()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return list, (self.copy(),)


def _on_copy(name: str) -> Callable[..., Any]:
    def method(self: DeferredList, *arguments: object) -> Any:
        return getattr(self.copy(), name)(*map(_listed, arguments))

    return method


for _name in """__iter__ __reversed__ __contains__ __add__ __mul__ __rmul__ __eq__ __ne__ __repr__
count index""".split():
    setattr(DeferredList, _name, _on_copy(_name))

# `tree_map` knows containers by their exact class.
register_pytree_node(
    DeferredList,
    flatten_fn=lambda batches: (batches.copy(), None),
    unflatten_fn=lambda values, _: list(values),
    flatten_with_keys_fn=lambda batches: (
        [(SequenceKey(index), each) for index, each in enumerate(batches)],
        None,
    ),
)
