"""Keeps a rank and its data loader's workers alive through the SIGTERM of a preemption.

A scheduler may send SIGTERM to every process of the job, and the ranks must live on to save. Any
other SIGTERM must act as under torchrun. So the handler in python/sigterm.cpp acts at once in a
forked child, and if the script itself has sent the signal. Otherwise the handler tells the node,
which sends the signal back unless the node has been signalled too (node/sigterms.py).
"""

from __future__ import annotations

import ctypes
import functools
import os
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

from teson.common.dependency import Original
from teson.common.imports import AfterImport
from teson.program import LIBRARY
from teson.torchrun import patches

if TYPE_CHECKING:
    from teson.torchrun.link import Link

# A new Python has none of our hooks, and may be another release that cannot even import them.
_IN_NEW_PYTHON = """import contextlib, sys
sys.path.insert(0, {folder!r})
with contextlib.suppress(Exception):
    from teson.torchrun import sigterm
    sigterm.{call}
del sys.path[0]
"""


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(str(LIBRARY.with_name("sigterm.so")))


def install_handler(address: str, starter: int) -> None:
    """`starter` is the process whose SIGTERM acts at once, or 0 in a rank."""
    if _library().teson_defer_sigterm(address.encode(), starter) != 0:
        raise OSError("the handler of SIGTERM cannot be installed")


def defer_sigterm(link: Link) -> None:
    """Defers SIGTERM in this rank, unless the script handles or ignores the signal."""
    install_handler(link.job.sigterm_address, starter=0)


def defer_sigterm_of_loaders(link: Link) -> None:
    """Defers SIGTERM in the workers of data loaders. A loader can still end its workers."""
    address = link.job.sigterm_address
    in_loader = threading.local()

    @patches.LOADERS.wrap("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers")
    def set_handlers_after_fork(plain: Original) -> None:
        plain()
        link.guarded(install_handler, address, os.getppid())

    @patches.LOADERS.wrap("torch.utils.data.dataloader:_MultiProcessingDataLoaderIter.__init__")
    def start_workers(plain: Original, *args: object, **keywords: object) -> None:
        in_loader.starts_workers = True
        try:
            plain(*args, **keywords)
        finally:
            in_loader.starts_workers = False

    @patches.MULTIPROCESSING.wrap("multiprocessing.spawn:get_preparation_data")
    def get_preparation_data(plain: Original, name: str) -> Any:
        data = plain(name)
        if getattr(in_loader, "starts_workers", False):
            data["teson"] = _RunWhenUnpickled(_code_to_call("prepare_worker", address))
        return data

    @patches.MULTIPROCESSING.wrap("multiprocessing.util:spawnv_passfds")
    def start_python(plain: Original, path: object, args: list[Any], passfds: object) -> Any:
        """Workers end with their fork server, so that server must live on too."""
        code = _code_to_call("install_handler", address)
        server = "from multiprocessing.forkserver import"
        args = [code + each if str(each).startswith(server) else each for each in args]
        return plain(path, args, passfds)


def prepare_worker(address: str, starter: int) -> None:
    """Runs in a worker of `spawn` or `forkserver`, before the worker's slow imports."""
    install_handler(address, starter)

    def adapt(torch: object) -> None:
        @patches.LOADERS.wrap("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers")
        def set_handlers(plain: Original) -> None:
            plain()
            install_handler(address, starter)

    AfterImport({"torch": adapt})


def _code_to_call(function: str, address: str) -> str:
    folder = str(Path(__file__).parents[2])
    return _IN_NEW_PYTHON.format(folder=folder, call=f"{function}({address!r}, {os.getpid()})")


class _RunWhenUnpickled:
    def __init__(self, code: str) -> None:
        self._code = code

    def __reduce__(self) -> tuple[object, ...]:
        return exec, (self._code, {})
