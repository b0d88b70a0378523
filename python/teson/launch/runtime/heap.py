"""Keeps the heap of a sharded worker close to what is in use.

Other workers never return memory, since each page that is taken again costs a fault. Whoever shards
is shorter of memory than of that time.
"""

from __future__ import annotations

import ctypes

_libc = ctypes.CDLL(None)
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4
_LARGE_BYTES = 32 << 20


def map_large_blocks() -> None:
    """Logits and embeddings would leave holes that smaller tensors then cut up."""
    _libc.mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
    _libc.mallopt(_M_MMAP_MAX, 1 << 16)


class HeapTrimmer:
    """Returns freed activations, four times at most, while a gradient of `size` bytes arrives."""

    def __init__(self, size: int) -> None:
        self._interval = max(size // 4, _LARGE_BYTES)
        self._arrived = 0

    def add(self, size: int) -> None:
        self._arrived += size
        if self._arrived > self._interval:
            self._arrived = 0
            _libc.malloc_trim(0)
