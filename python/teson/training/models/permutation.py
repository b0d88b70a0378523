"""data::Permutation in Python, value for value, so the sample ledger names the same samples."""

from __future__ import annotations

_MASK = 2**64 - 1
_GOLDEN = 0x9E3779B97F4A7C15
_ROUNDS = 6


def _scramble(value: int) -> int:
    """The finalizer of SplitMix64."""
    value &= _MASK
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    value = (value ^ value >> 27) * 0x94D049BB133111EB & _MASK
    return value ^ value >> 31


def mix(*keys: int) -> int:
    state = _GOLDEN
    for key in keys:
        state = _scramble((_scramble(state + _GOLDEN) ^ _scramble(key + 2 * _GOLDEN)) + _GOLDEN)
    return state


class Permutation:
    """A keyed bijection of range(size) in constant memory: a Feistel network with cycle walking."""

    def __init__(self, size: int, seed: int, epoch: int) -> None:
        self._size = size
        self._half_bits = ((size - 1).bit_length() + 1) // 2
        self._keys = [mix(seed, epoch, size, index) for index in range(_ROUNDS)]

    def __call__(self, position: int) -> int:
        mask = (1 << self._half_bits) - 1
        while True:
            left, right = position >> self._half_bits, position & mask
            for key in self._keys:
                left, right = right, left ^ (_scramble(right + key) & mask)
            position = left << self._half_bits | right
            if position < self._size:
                return position
