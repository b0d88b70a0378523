"""Loads the library with a worker's step loop. It does not import torch, which takes seconds."""

from __future__ import annotations

import ctypes
import importlib
import importlib.util
import pathlib
import re
import runpy
import sys

from teson.program import LIBRARY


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


def _open_with_libtorch(wanted: str) -> ctypes.CDLL:
    path = LIBRARY.with_name("rank_torch.so")
    otherwise = 'or set train.route = "hooks" and train.device = "cpu", which work with any torch'
    if not path.exists():
        raise ImportError(f"this job needs '{path}': build Tesón with libtorch, {otherwise}")
    spec = importlib.util.find_spec("torch")
    torch = pathlib.Path(spec.origin).parent if spec and spec.origin else None
    found = runpy.run_path(str(torch / "version.py"))["__version__"] if torch else "none"
    # libtorch has no stable ABI.
    if torch is None or re.findall(r"\d+", found)[:3] != wanted.split("."):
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
