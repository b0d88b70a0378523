"""Takes back what a dead leader has done to files in a guarded block of a loop.

The successor runs that block from its start, and would otherwise append a line twice, or fail to
make a folder that is there already.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from teson.common.file_events import FileEvent, muted
from teson.common.kept_files import KeptFiles, files_in

from . import file_journal


class BlockJournals:
    """The leader's journals, one for each block that has changed a file.

    A block's journal stays until all workers are known to have passed that block's guard."""

    def __init__(self, run_dir: str, records: Callable[[FileEvent], bool]) -> None:
        self._folder = Path(run_dir, "session_notes/blocks").absolute()
        self._records = records
        self._rounds = 0  # before the present block
        self._number = 0  # of the present block, since the last round
        self._is_recording = False
        self._written: set[Path] = set()

    def next_block(self, rounds: int) -> int:
        """Every worker calls this at each guard. Returns its number since the last round."""
        self._number = self._number + 1 if rounds == self._rounds else 0
        self._rounds = rounds
        return self._number

    def _journal(self, number: int) -> Path:
        return self._folder / f"{self._rounds}.{number}"

    @contextmanager
    def recording(self) -> Iterator[None]:
        self._is_recording = True
        try:
            yield
        finally:
            self._is_recording = False

    def note(self, event: FileEvent) -> None:
        """Is told of a change that this process is about to make."""
        if not (self._is_recording and self._records(event)):
            return
        with suppress(OSError):  # The script's write must not fail for want of a journal.
            if (journal := self._journal(self._number)) not in self._written:
                journal.mkdir(parents=True, exist_ok=True)
                self._written.add(journal)
            file_journal.keep(journal, event)

    def discard_earlier(self) -> None:
        """All workers have reached the present guard."""
        self.discard(but=self._journal(self._number))

    @muted()
    def discard(self, but: Path | None = None) -> None:
        for journal in self._written - {but}:
            shutil.rmtree(journal, ignore_errors=True)
        self._written &= {but}

    @muted()
    def take_back(self) -> None:
        """Undoes the present block, and the next one, which the dead leader may have begun."""
        journals = [self._journal(self._number), self._journal(self._number + 1)]
        aside = KeptFiles(self._folder.parents[1] / "set_aside" / os.urandom(4).hex())
        versions = file_journal.earliest_versions(journals)
        for path, (size, copy) in sorted(versions.items(), reverse=True):
            if size is None and os.path.isdir(path) and not os.path.islink(path):
                for file in files_in(path):  # A renamed folder has files without an entry.
                    aside.keep(file)
                shutil.rmtree(path)
            else:
                file_journal.take_back(Path(path), size, copy, aside)
        self.discard_all()

    @muted()
    def discard_all(self) -> None:
        """Also deletes the journals of dead workers."""
        shutil.rmtree(self._folder, ignore_errors=True)


current: BlockJournals | None = None  # A replay and plain `python` have none.
