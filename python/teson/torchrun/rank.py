"""Attaches to a rank before its script runs. It imports no library, since the script may set their
environment first."""

from __future__ import annotations

import faulthandler
import functools
import json
import os
import sys
import traceback
from types import TracebackType

from teson.common.imports import AfterImport
from teson.torchrun import frameworks, writes
from teson.torchrun.channel import DESCRIPTORS, STACK_SIGNAL, Channel
from teson.torchrun.link import Link
from teson.torchrun.probe import Probe

_CAUSE_CHARACTERS_MAX = 300


def attach() -> None:
    try:
        inode, socket, start, stacks = json.loads(os.environ.pop(DESCRIPTORS))
        if os.fstat(socket).st_ino != inode:
            return
    except (KeyError, OSError):  # A wrapper has closed them, so nothing is checked.
        return
    for descriptor in (socket, start, stacks):
        os.set_inheritable(descriptor, False)
    link = Link(Channel(socket), json.loads(os.pread(start, os.fstat(start).st_size, 0)), stacks)
    probe = Probe(link)

    def on_torch(torch: object) -> None:
        faulthandler.register(STACK_SIGNAL, stacks, all_threads=False)
        link.listen()
        probe.install(torch)
        writes.watch_torch(probe, torch)

    adapters = writes.ADAPTERS | frameworks.ADAPTERS
    AfterImport(
        {
            "torch": on_torch,
            **{
                name: functools.partial(probe.guarded, adapt, probe)
                for name, adapt in adapters.items()
            },
        }
    )
    if link.job["options"]["no-python"] != "1":  # A shell may expect an exception.
        sys.excepthook = functools.partial(_report, link)


def _report(
    link: Link, kind: type[BaseException], error: BaseException, frames: TracebackType | None
) -> None:
    """The controller shows only the traceback that explains the others."""
    if link.is_forked:
        return sys.__excepthook__(kind, error, frames)
    cause = f"{kind.__name__}: {error}".splitlines()[0][:_CAUSE_CHARACTERS_MAX]
    text = "".join(traceback.format_exception(kind, error, frames))
    link.send("raised", cause=cause, traceback=text)
