"""Keeps the workers that repeat a guarded block from touching the main process's files."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any

from teson.launch.compat import PYTHON, TORCH

_shared: weakref.WeakKeyDictionary[IO[Any], str] = weakref.WeakKeyDictionary()


@contextmanager
def sharing_files(is_main: bool) -> Iterator[None]:
    """Surrounds such a block. What it leaves open is appended to from then on, by whichever worker
    is the main one."""

    def target(file: Any) -> Any:
        is_path = isinstance(file, (str, os.PathLike))
        return os.devnull if not is_main and is_path and os.path.isfile(file) else file

    def open_file(original: Any, file: Any, mode: str = "r", *others: Any, **keywords: Any) -> Any:
        if isinstance(file, int) or "opener" in keywords or not set(mode) & set("wax"):
            return original(file, mode, *others, **keywords)
        stream = original(
            target(file), mode if is_main else mode.replace("x", "w"), *others, **keywords
        )
        _shared[stream] = os.path.abspath(file)
        return stream

    def save(original: Any, obj: Any, f: Any, *others: Any, **keywords: Any) -> None:
        if target(f) is f:
            original(obj, f, *others, **keywords)

    with ExitStack() as stack:
        stack.callback(_redirect_shared, None)
        for path in ("builtins:open", "io:open"):
            stack.enter_context(PYTHON.wrapping(path, open_file))
        if not is_main:
            _redirect_shared(os.devnull)
            for path in ("shutil:rmtree", "os:remove", "os:unlink"):
                stack.enter_context(PYTHON.wrapping(path, lambda *_, **__: None))
            for name in ("mkdir", "link", "symlink", "rename", "replace"):
                stack.enter_context(PYTHON.wrapping(f"os:{name}", _unless_done))
            if "torch" in sys.modules:
                stack.enter_context(TORCH.wrapping("torch:save", save))
        yield


def _unless_done(original: Any, *arguments: Any, **keywords: Any) -> None:
    is_move = original.__name__ in ("rename", "replace")
    with suppress(FileNotFoundError if is_move else FileExistsError):
        original(*arguments, **keywords)


def _redirect_shared(to: str | None) -> None:
    for stream, name in _shared.items():
        if not stream.closed and os.path.exists(name):
            stream.flush()
            descriptor = os.open(to or name, os.O_RDWR | os.O_APPEND)
            os.dup2(descriptor, stream.fileno(), inheritable=False)
            os.close(descriptor)
