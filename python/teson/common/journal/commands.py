"""Tells from a program's command line which files the program may change."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from teson.common.audit_events import on_audit_event
from teson.common.file_events import Change, FileEvent, announce


def announce_programs(is_wanted: Callable[[], bool] = lambda: True) -> None:
    """From now on, announces the files of each program that starts while `is_wanted`."""

    def on_start(arguments: Any, folder: Any = None) -> None:
        with suppress(OSError, TypeError, ValueError):  # The call rejects its arguments itself.
            for event in _events(list(map(os.fsdecode, arguments)), folder) if is_wanted() else ():
                announce(event)

    on_audit_event("os.system", lambda command: on_start(["sh", "-c", command]))
    on_audit_event("subprocess.Popen", lambda _, words, folder, __: on_start(words, folder))


def _events(words: list[str], folder: Any) -> Iterator[FileEvent]:
    """A shell's redirection is certain. Any other word may name a file to make or to remove."""
    for before, path in paths_in(words, folder):
        if os.path.exists(path) and not os.path.isfile(path):
            continue
        if before.endswith(">>"):
            yield FileEvent(Change.AMEND, path, appends=True, is_detail=True)
        else:
            change = Change.WRITE if before.endswith(">") else Change.UNKNOWN
            yield FileEvent(change, path, is_detail=True)


def paths_in(words: list[str], folder: Any) -> Iterator[tuple[str, str]]:
    """Yields the word before each argument, and the path that the argument would name."""
    if words[1:2] == ["-c"] and words[0].endswith("sh"):
        lexer = shlex.shlex(words[2], posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = list(lexer)
    for before, word in zip(words, words[1:]):
        name = os.path.expandvars(word.rpartition("=")[2])
        path = os.path.join(os.fsdecode(folder or ""), os.path.expanduser(name))
        yield before, os.path.realpath(path)
