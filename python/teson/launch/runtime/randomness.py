"""Saves, restores and seeds the global random number generators of Python, NumPy and torch."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy
import torch

# A State has the states of Python, NumPy, torch's CPU, and the GPU if CUDA is initialized.
State = tuple[Any, ...]


def _torch_generators() -> list[torch.Generator]:
    # torch.manual_seed also queues a call for every backend that is not in use, which is slow.
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return [torch.default_generator]
    return [torch.default_generator, torch.cuda.default_generators[torch.cuda.current_device()]]


def get_state() -> State:
    states = [generator.get_state() for generator in _torch_generators()]
    return random.getstate(), numpy.random.get_state(), *states


def set_state(state: State) -> None:
    random.setstate(state[0])
    of_numpy = state[1]
    if isinstance(of_numpy, tuple):  # NumPy reads a list five times as fast as an array.
        of_numpy = of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:]
    numpy.random.set_state(of_numpy)
    for generator, saved in zip(_torch_generators(), state[2:]):
        generator.set_state(saved)


def seed(*key: object) -> None:
    """Seeds all generators from the `repr` of `key`, which must be the same in every process."""
    number = int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest(), "little")
    random.seed(number)
    numpy.random.seed([number >> 32, number & 0xFFFFFFFF])
    for generator in _torch_generators():
        generator.manual_seed(number)


@contextmanager
def seeded(*key: object) -> Iterator[None]:
    """Gives the block random numbers that depend only on `key`, and then restores the state."""
    outer = get_state()
    seed(*key)
    try:
        yield
    finally:
        set_state(outer)
