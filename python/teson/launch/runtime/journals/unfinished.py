"""Takes back a write that the main process has died in, in a guarded block of a loop.

The write happens in place, as under plain `python`. While it lasts, it has a journal of its own,
so that the next leader can restore the file also if it never runs that block.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal.journal import Journal, earliest, take_back
from teson.common.journal.open_files import raw_file_of
from teson.common.kept_files import KeptFiles

from .recording import new_aside


class UnfinishedWrites:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._running: set[Journal] = set()

    def begin(self, path: str) -> Callable[[], None]:
        """Call this before `path` is created or truncated, and its result after the write."""
        journal = Journal(self._root / f"write-{os.urandom(8).hex()}")
        self._running.add(journal)
        journal.keep(FileEvent(Change.WRITE, path))
        return lambda: self._end(journal)

    def _end(self, journal: Journal) -> None:
        self._running.discard(journal)
        journal.discard()

    def end_all(self) -> None:
        """Lets all files stand: open logs, and writes whose exception the script has survived."""
        for journal in list(self._running):
            self._end(journal)


@muted()
def take_back_writes(root: Path) -> list[str]:
    """Undoes the writes of dead workers, and returns their paths."""
    aside = new_aside(root)
    stored = map(KeptFiles, root.with_name("unfinished").glob("*"))  # by an earlier release
    paths = [str(path) for each in stored for path in each.restore(aside)]
    for journal in map(Journal, root.glob("write-*")):
        versions = earliest([journal])
        take_back(versions, aside)
        journal.discard()
        paths += versions
    return paths


def call_at_close(stream: IO[Any], function: Callable[[], None]) -> None:
    """Calls `function` once this process has closed the stream, unless an exception did that."""
    # Each layer of a stream closes the next one, also when the stream is collected.
    raw = raw_file_of(stream)
    pid = os.getpid()
    handled = id(sys.exc_info()[1])  # A script may well save in an exception's handler.
    close_inner = raw.close

    def close() -> None:
        vars(raw).pop("close", None)
        close_inner()
        is_cut_short = id(sys.exc_info()[1]) not in (handled, id(None))
        if os.getpid() == pid and not is_cut_short:
            function()

    vars(raw)["close"] = close
