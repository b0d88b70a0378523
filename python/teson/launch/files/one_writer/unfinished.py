"""Takes back a write that the main process has died in, in a guarded block of a loop.

The write happens in place, as under plain `python`. While it lasts, the run's folder has a note of
it and the file's earlier version, so that the next leader can restore that version.
"""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from teson.common.file_events import muted
from teson.common.kept_files import KeptFiles


class UnfinishedWrites:
    def __init__(self, run_dir: str) -> None:
        self._run_dir = Path(run_dir)
        self._folder = self._run_dir / "unfinished"
        self._running: set[KeptFiles] = set()

    @muted()
    def begin(self, path: str, keeps: bool) -> KeptFiles:
        """Call this before `path` is created or truncated, and pass the result to `end`.

        With `keeps`, which needs `can_keep`, the file's present version can be restored."""
        note = KeptFiles(self._folder / os.urandom(8).hex())
        self._running.add(note)
        with suppress(OSError):  # The script's write must not fail for want of a note.
            if not os.path.lexists(path):
                note.note_created(path)
            elif keeps:
                note.keep(Path(path), is_truncated=True, may_hide=False, may_copy=False)
        return note

    @muted()
    def end(self, note: KeptFiles) -> None:
        if note in self._running:
            self._running.discard(note)
            shutil.rmtree(note.folder, ignore_errors=True)

    def end_at_close(self, note: KeptFiles, stream: IO[Any]) -> None:
        # Each layer of a stream closes the next one, also when the stream is collected.
        buffer = getattr(stream, "buffer", stream)
        raw = getattr(buffer, "raw", buffer)
        pid = os.getpid()
        handled = id(sys.exc_info()[1])  # A script may well save in an exception's handler.

        def close() -> None:
            vars(raw).pop("close", None)
            raw.close()
            is_cut_short = id(sys.exc_info()[1]) not in (handled, id(None))
            if os.getpid() == pid and not is_cut_short:
                self.end(note)

        vars(raw)["close"] = close

    def end_all(self) -> None:
        """Lets all files stand: open logs, and writes whose exception the script has survived."""
        for note in list(self._running):
            self.end(note)

    @muted()
    def take_back(self) -> list[Path]:
        """Undoes the writes of dead workers, and returns their paths."""
        aside = KeptFiles(self._run_dir / "set_aside" / os.urandom(4).hex())
        notes = map(KeptFiles, self._folder.glob("*"))
        return [path for note in notes for path in note.restore(aside)]


def can_keep(path: str) -> bool:
    """Keeping a large file gives its name to a new file, and needs room for both."""
    if not os.path.isfile(path):
        return False
    status = os.stat(path)
    is_plain = status.st_nlink == 1 and status.st_uid == os.geteuid()
    return is_plain and shutil.disk_usage(path).free > 2 * status.st_size
