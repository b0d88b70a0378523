"""Loads a Dataset's next microbatch in a child process while this one is computed.

A microbatch is a pure function of its place and seed, so a wrong guess or a lost child costs only
time: the worker then loads it itself. A thread would not do, since samples may draw from the global
generators. Nor would a fork, which copies the weights' pages and does not keep OpenMP's threads.
"""

from __future__ import annotations

import ctypes
import io
import os
import pathlib
import pickle
import signal
import subprocess
import sys
import time
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import Any, NamedTuple

import torch

from teson.common.problems import abridged
from teson.common.settings import Settings

from .batches import Batches, open_batches
from .mutation import digest_of
from .permutation import mix
from .user_code import generator_states, seed_all, set_generator_states

# The child imports torch and opens the data set again, which has to be worth it.
_LOADING_SECONDS_MIN, _LOADING_SHARE_MIN = 2.0, 0.02
_PR_SET_PDEATHSIG = 1


class _Place(NamedTuple):
    step: int
    lane: int
    microbatch: int


class _Loaded(NamedTuple):
    """Dropout goes on from the generators as the samples leave them."""

    batch: Any
    generators: tuple[Any, ...]

    @classmethod
    def of(cls, batches: Batches, place: _Place, seed: int) -> _Loaded:
        seed_all(mix(seed, *place) >> 32)  # train::random_seed
        return cls(batches.training(*place), generator_states())

    def take(self) -> Any:
        set_generator_states(self.generators)
        return self.batch


class _Child:
    """It has one request at a time. Any of these calls raises if it has ended."""

    def __init__(self, settings: Settings) -> None:
        self._link, theirs = Pipe()
        program = f"import sys; sys.path[:] = sys.argv[2:]; import {__name__} as m; m.serve()"
        with theirs:
            command = [sys.executable, "-c", program, str(theirs.fileno()), *sys.path]
            self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
        is_deterministic = torch.are_deterministic_algorithms_enabled()
        self._link.send((dict(settings), torch.get_num_threads(), is_deterministic))
        self.place: _Place | None = None

    def ask(self, place: _Place) -> None:
        self._link.send(place)
        self.place = place

    def has_answer(self) -> bool:
        return self._link.poll()

    def answer(self) -> _Loaded | None:
        self.place = None
        loaded = self._link.recv()
        if isinstance(loaded, str):
            raise ValueError(loaded)
        return _Loaded(*loaded) if loaded else None

    def end(self) -> None:
        self._process.kill()
        self._process.wait()
        self._link.close()


class Prefetcher:
    """Gives the training batches of `batches`, and expects each step to repeat the last's order."""

    def __init__(self, batches: Batches, settings: Settings) -> None:
        self._batches, self._settings = batches, settings
        self._is_possible = bool(settings["data.dataset"])
        self._child: _Child | None = None
        self._expected: bytes | None = None  # the digest that its first answer must have
        self._last: _Place | None = None
        self._successors: dict[tuple[int, int], _Place] = {}  # whose step is relative
        self._began, self._loading_seconds = time.monotonic(), 0.0

    def training(self, step: int, lane: int, microbatch: int) -> Any:
        """The caller has seeded the generators for this place."""
        place = _Place(step, lane, microbatch)
        if self._last and self._last != place:
            self._successors[self._last[1:]] = place._replace(step=step - self._last.step)
        self._last = place
        loaded = self._with_child(self._receive, place) if self._child else None
        began = time.monotonic()
        batch = loaded.take() if loaded else self._batches.training(*place)
        self._loading_seconds += time.monotonic() - began
        if self._is_possible:
            self._with_child(self._ask, place, batch)
        return batch

    def _with_child(self, action: Any, *arguments: Any) -> Any:
        try:
            return action(*arguments)
        except Exception as error:
            cause = "its process has ended" if isinstance(error, (EOFError, OSError)) else error
            print(
                f"teson: the data set is no longer prefetched: {abridged(cause)}", file=sys.stderr
            )
            if self._child:
                self._child.end()
            self._child, self._is_possible = None, False
            return None

    def _receive(self, place: _Place) -> _Loaded | None:
        child: Any = self._child
        if self._expected is None and child.place == place:
            answer: _Loaded | None = child.answer()
            return answer
        if child.has_answer():
            found, expected, self._expected = child.answer(), self._expected, None
            if expected is not None and expected != digest_of(found and found.batch):
                raise ValueError("another process makes another batch of the same samples")
        return None

    def _ask(self, place: _Place, batch: Any) -> None:
        if self._child is None:
            least = _LOADING_SHARE_MIN * (time.monotonic() - self._began)
            if self._loading_seconds >= max(_LOADING_SECONDS_MIN, least):
                self._child, self._expected = _Child(self._settings), digest_of(batch)
                self._child.ask(place)
        elif self._child.place is None and (following := self._successors.get(place[1:])):
            step = place.step + following.step
            if step >= 0:
                self._child.ask(following._replace(step=step))


class _Pickler(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        # A view travels with all of its storage.
        if isinstance(
            thing, torch.Tensor
        ) and thing.untyped_storage().nbytes() > 16 * thing.nbytes + (1 << 20):
            raise ValueError("a batch holds a view of a much larger tensor; clone it")
        return NotImplemented


def serve() -> None:
    """The child's program."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    with suppress(OSError):
        pathlib.Path("/proc/self/oom_score_adj").write_text("1000")
    link = Connection(int(sys.argv[1]))
    try:
        settings, threads, is_deterministic = link.recv()
        torch.set_num_threads(threads)
        torch.use_deterministic_algorithms(is_deterministic)
        batches: Any = open_batches(settings)
        while True:
            place = link.recv()
            loaded: tuple[Any, ...] = ()
            with suppress(Exception):  # the worker reports it, unless it skips that batch
                loaded = _Loaded.of(batches, place, settings["train.seed"])
            if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
                raise ValueError("the data set uses a GPU")
            data = io.BytesIO()
            _Pickler(data, pickle.HIGHEST_PROTOCOL).dump(tuple(loaded))
            link.send_bytes(data.getbuffer())
    except Exception as error:
        with suppress(OSError):
            link.send(abridged(error))
    os._exit(0)  # threads of the user's may still run
