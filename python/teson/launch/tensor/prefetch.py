"""Prefetches the sharded weights that an item, such as a microbatch, is about to read."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from .shard_group import Gathered, ShardedStorage, ShardGroup, StorageRef

# a storage, whether a backward pass reads it, and whether gradients are enabled
_Read = tuple[StorageRef, bool, bool] | None
_ELEMENTS_MIN = 8 << 20
_FORECASTS_MAX = 1 << 18
_READS_PER_MEMORY_CHECK = 16


def _is_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


class _Repeats:
    """Follows the reads of a block that uses the same weights many times."""

    def __init__(self, is_short: Callable[[], bool]) -> None:
        self._is_short = is_short
        self._parts: set[StorageRef] = set()
        self._reads = 0

    def add(self, part: StorageRef) -> bool:
        """Returns whether `part` has been gathered before."""
        is_repeat = part in self._parts
        self._parts.add(part)
        return is_repeat

    def must_give_way(self, is_resident: bool) -> bool:
        """Checks the memory before each gather, and now and then while none is needed."""
        self._reads += 1
        is_due = not is_resident or self._reads % _READS_PER_MEMORY_CHECK == 0
        return is_due and self._is_short()


def usual_window(model_elements: int, window_mb: float | None) -> int:
    """Returns the number of elements in a window."""
    if window_mb is not None:
        return max(int(window_mb * (1 << 18)), 1)
    return max(_ELEMENTS_MIN, model_elements // 64)


class WeightPrefetcher:
    """Predicts each read of a weight from the two reads before. A wrong guess only costs time.

    Weights are gathered in *windows* of a bounded size. The prefetcher holds the window that is
    being read and the window that is arriving. Windows include this worker's own parameters, so
    that workers on the same path through the model negotiate at the same places."""

    def __init__(self, group: ShardGroup, window_mb: float | None) -> None:
        self._group = group
        self._window_mb = window_mb
        self._forecasts: dict[object, dict[tuple[_Read, _Read], _Read]] = {}
        self._next: dict[tuple[_Read, _Read], _Read] = {}
        self._last: tuple[_Read, _Read] = None, None
        self._held: Gathered = {}
        self._arriving: set[StorageRef] = set()
        # For each released storage, the flag says whether its next read bypasses the windows.
        self._released: dict[int, bool] = {}
        self.window = 0  # the size of a window, in elements
        self.limit: int | None = None  # a smaller size than the usual, for want of memory
        self._resident: Gathered = {}
        self._room = 0  # the bytes that `_resident` may still take
        self._repeats: _Repeats | None = None

    def retain(self, size: int) -> None:
        """Until `forget`, keeps the first `size` bytes of gathered weights in memory."""
        self._room = size - sum(map(len, self._resident.values()))

    @contextmanager
    def retaining_repeats(self, size: int, is_short: Callable[[], bool]) -> Iterator[None]:
        """Within the block, retains weights that are read again, unless memory `is_short`.

        The first pass of a generation takes the most memory, and retains nothing."""
        if self._room or self._resident or self._repeats:  # The weights are retained already.
            yield
            return
        self._room = size
        self._repeats = _Repeats(is_short)
        try:
            yield
        finally:
            self._repeats = None
            self._evict()

    def _evict(self) -> None:
        self._resident = {}
        self._room = 0

    def is_retained(self, part: StorageRef) -> bool:
        return part in self._resident

    def begin_item(self, kind: object, model_elements: int) -> None:
        self._next = self._forecasts.setdefault(kind, {})
        self._last = (None, None)
        self._released = {}
        if len(self._next) > _FORECASTS_MAX:
            self._next.clear()
        self.window = self.limit or self.usual_window(model_elements)

    def usual_window(self, model_elements: int) -> int:
        return usual_window(model_elements, self._window_mb)

    def forget(self) -> None:
        """Drops the gathered weights, since they may be about to change."""
        self._held = {}
        self._arriving = set()
        self._evict()

    def drop_if_large(self, storage: ShardedStorage) -> None:
        """Frees a weight that exceeds a window, without waiting for the next window."""
        if storage.elements > self.window:
            self._held = {
                part: x for part, x in self._held.items() if part.number != storage.number
            }

    def release_if_large(self, storage: ShardedStorage) -> None:
        """Frees a weight that exceeds a window, after the weight's first use in a forward pass.

        An LM head thus makes room for its logits. Unless the weight is prefetched again, no window
        holds it at its next read."""
        is_first = storage.number not in self._released and not _is_backward()
        if is_first and storage.elements > self.window:
            self._released[storage.number] = True
            if storage.bucket is None:  # The weight has ended its window, so the rest was read too.
                self._held = {part: x for part, x in self._held.items() if part in self._arriving}
            self.drop_if_large(storage)

    def read(self, part: StorageRef) -> torch.Tensor:
        if self._repeats and self._repeats.must_give_way(part in self._resident):
            self._evict()
        if part in self._resident:
            return self._resident[part]
        read = part, _is_backward(), torch.is_grad_enabled()
        if read != self._last[1]:
            self._next[self._last] = read
            self._last = self._last[1], read
        if part not in self._held:
            if self._released.get(part.number):
                self._released[part.number] = False
                self._held |= self._group.fetch([part])
                self._advance()
                return self._held.pop(part)
            self._advance()
        if part in self._arriving:
            self._advance()
        is_wanted = self._repeats is None or self._repeats.add(part)
        if is_wanted and self._held[part].nbytes <= self._room:
            self._resident[part] = self._held[part]
            self._room -= self._held[part].nbytes
        return self._held[part]

    def _advance(self) -> None:
        """Keeps the weights that are expected soon, and requests the next window."""
        kept: Gathered = {}
        missing: dict[StorageRef, None] = {}
        state = self._last
        seen = set()
        room = self.window
        bucket = None
        # The loss needs the most memory, so an LM head prefetches nothing for the backward pass.
        follows_large = False
        while state[1] is not None and state not in seen:
            seen.add(state)
            part, is_backward, _ = state[1]
            if is_backward and follows_large:
                break
            storage = self._group.storages.get(part.number)
            follows_large = (
                not is_backward and storage is not None and storage.elements > self.window
            )
            if part in self._held:
                kept[part] = self._held[part]
            elif part not in missing:
                # The owner may have freed a storage that is only predicted, and not being read.
                if storage is None or (storage.is_replaced and state != self._last):
                    break
                if missing and (storage.bucket != bucket or (bucket is None and room <= 0)):
                    break
                bucket = storage.bucket
                missing[part] = None
                room -= storage.elements
            state = state[1], self._next.get(state)
        self._held = kept
        self._arriving = set(missing)
        if missing:
            kept |= self._group.request(list(missing))
        else:
            self._group.finish()
