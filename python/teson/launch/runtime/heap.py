"""Keeps the heap of a sharded worker close to the memory that is in use.

Unsharded workers never return memory to the system, since each page that is taken again costs a
page fault. A job that shards needs the memory more than that time.
"""

from __future__ import annotations

import ctypes

_libc = ctypes.CDLL(None)
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4
_LARGE_BYTES = 32 << 20


def map_large_blocks() -> None:
    """Makes malloc use mmap for large blocks, since logits and embeddings fragment the heap."""
    _libc.mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
    _libc.mallopt(_M_MMAP_MAX, 1 << 16)


class HeapTrimmer:
    """Trims the heap of freed activations, up to four times while `size` gradient bytes arrive."""

    def __init__(self, size: int) -> None:
        self._interval = max(size // 4, _LARGE_BYTES)
        self._arrived = 0

    def add(self, size: int) -> None:
        self._arrived += size
        if self._arrived > self._interval:
            self._arrived = 0
            _libc.malloc_trim(0)
