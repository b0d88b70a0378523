"""Loads and runs the library with a worker's step loop, without importing torch, which is slow."""

from __future__ import annotations

import ctypes
import faulthandler
import functools
import importlib
import importlib.util
import os
import pathlib
import re
import runpy
import signal
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from teson.program import LIBRARY

from .problems import words_of


def open_library(with_libtorch: bool) -> tuple[ctypes.CDLL, Exception | None]:
    """If rank_torch.so is wanted but unusable, returns rank.so and the error to report with it."""
    plain = ctypes.CDLL(str(LIBRARY))
    if not with_libtorch:
        return plain, None
    plain.teson_torch_version.restype = ctypes.c_char_p
    try:
        return _open_with_libtorch(plain.teson_torch_version().decode()), None
    except (ImportError, OSError) as error:
        return plain, error


@functools.cache
def observe_nondeterminism() -> ctypes.CDLL:
    """Lets operators without a deterministic kernel run, and observes them (nondeterminism.cpp).

    The first call must come before torch is loaded."""
    observer = ctypes.CDLL(str(LIBRARY.with_name("nondeterminism.so")), ctypes.RTLD_GLOBAL)
    observer.teson_nondeterministic_operator.restype = ctypes.c_char_p
    return observer


def reporting(library: ctypes.CDLL, function: Callable[..., str | None]) -> Callable[..., bool]:
    """Makes a callback that hands the answer or the exception of `function` to the library."""

    def call(*arguments: Any) -> bool:
        try:
            if (answer := function(*arguments)) is not None:
                library.teson_answer(answer.encode())
            return True
        except BaseException as error:  # SystemExit, too, would end the rank without a word
            traceback.print_exc()
            library.teson_answer(words_of(error).encode(errors="replace"))
            return False

    return call


def serve_stacks(library: ctypes.CDLL) -> None:
    """The Python stack goes to the log at SIGQUIT, and to teson/worker/stack.h at its signal."""
    faulthandler.register(signal.SIGQUIT, all_threads=False)
    faulthandler.register(signal.SIGRTMIN + 8, library.teson_stack_file(), all_threads=False)


def run_rank(library: ctypes.CDLL, entry: str, callbacks: ctypes.Structure) -> NoReturn:
    """Calls the library's `entry`, and ends the process with its status."""
    serve_stacks(library)
    status = library[entry](ctypes.byref(callbacks))
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)  # threads of the user's may still run


def _open_with_libtorch(wanted: str) -> ctypes.CDLL:
    path = LIBRARY.with_name("rank_torch.so")
    otherwise = 'or set train.route = "hooks" and train.device = "cpu", which work with any torch'
    if not path.exists():
        raise ImportError(f"this job needs '{path}': build Tesón with libtorch, {otherwise}")
    spec = importlib.util.find_spec("torch")
    torch = pathlib.Path(spec.origin).parent if spec and spec.origin else None
    found = runpy.run_path(str(torch / "version.py"))["__version__"] if torch else "none"
    # libtorch has no stable ABI.
    if torch is None or re.split(r"\+|\.post", found)[0] != wanted:
        raise ImportError(
            f"this job needs torch {wanted}, which Tesón was built for, but found {found}. Run "
            f"`{sys.executable} -m pip install torch=={wanted}`, {otherwise}"
        )
    # The process must have one libtorch, Python's, wherever the library's RPATH points.
    try:
        ctypes.CDLL(str(torch / "lib/libtorch_global_deps.so"), ctypes.RTLD_GLOBAL)
        ctypes.CDLL(str(torch / "lib/libtorch.so"))
    except OSError:
        importlib.import_module("torch")  # it knows where else CUDA's libraries may be
    return ctypes.CDLL(str(path))
