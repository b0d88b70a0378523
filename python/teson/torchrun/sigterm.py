"""Keeps a rank and its data loader's workers alive through the SIGTERM of a preemption.

A scheduler may send SIGTERM to every process of the job, and the ranks must live on to save. Any
other SIGTERM must act as under torchrun. So the handler in python/sigterm.cpp acts at once in a
forked child, and if the script itself has sent the signal. Otherwise the handler tells the node,
which sends the signal back unless the node has been signalled too (node/sigterms.py).
"""

from __future__ import annotations

import ctypes
import functools

from teson.common.dependency import Original
from teson.program import LIBRARY
from teson.torchrun import patches
from teson.torchrun.link import Link


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(str(LIBRARY.with_name("sigterm.so")))


def _install_handler(link: Link, obeys_parent: bool) -> None:
    if _library().teson_defer_sigterm(link.job.sigterm_address.encode(), obeys_parent) != 0:
        raise OSError("the handler of SIGTERM cannot be installed")


def defer_sigterm(link: Link) -> None:
    """Defers SIGTERM in this rank, unless the script handles or ignores the signal."""
    _install_handler(link, obeys_parent=False)


def defer_sigterm_of_loaders(link: Link) -> None:
    """Defers SIGTERM in the workers that data loaders fork. A loader can still end its workers."""

    @patches.LOADERS.wrap("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers")
    def set_handlers(plain: Original) -> None:
        plain()
        link.guarded(_install_handler, link, True)
