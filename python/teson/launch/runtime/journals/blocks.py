"""Takes back what a dead leader has done to files in a guarded block, or in `job.once`.

The successor runs that block from its start, and would otherwise append a line twice, or fail to
make a folder that is there already.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from teson.common.file_events import FileEvent, muted
from teson.common.journal import open_files
from teson.common.journal.journal import Journal, earliest, take_back

from .recording import Selector, forbid_use, lost_in, new_aside, root_of


class BlockJournals:
    """The leader's journals, one for each block that has changed a file.

    A block's journal stays until all workers are known to have passed that block."""

    def __init__(self, run_dir: str, select: Selector) -> None:
        self._root = root_of(run_dir)
        self._select = select
        self._rounds = 0  # before the present guard of a loop
        self._number = 0  # of that guard, since the last round
        self.rounds = 0  # up to the last round that this worker has taken part in
        self._running: Journal | None = None
        self._written: list[Journal] = []

    def next_block(self, rounds: int) -> tuple[str, str]:
        """Every worker calls this at each guard of a loop. Names this block and the next one."""
        self._number = self._number + 1 if rounds == self._rounds else 0
        self._rounds = rounds
        return f"{rounds}.{self._number}", f"{rounds}.{self._number + 1}"

    def _journal(self, name: str) -> Journal:
        return Journal(self._root / f"block-{name}")

    @contextmanager
    def recording(self, name: str) -> Iterator[None]:
        """Surrounds a block, which has the same `name` on all workers."""
        outer = self._running
        open_files.flush()
        self._running = outer or self._journal(name)
        try:
            yield
        finally:
            open_files.flush()
            self._running = outer

    @contextmanager
    def repeating(self, name: str) -> Iterator[None]:
        """Like `recording`, but first undoes an earlier try of this block."""
        self.take_back(name)
        with self.recording(name):
            yield

    def end_round(self, rounds: int) -> None:
        self.rounds = rounds
        self.discard()

    def note(self, event: FileEvent) -> None:
        """Is told of a change that this process is about to make."""
        if (journal := self._running) and (part := self._select(event)):
            if journal not in self._written:
                self._written.append(journal)
            journal.keep(part)

    def discard(self, but: str = "") -> None:
        """All workers have passed this worker's blocks, except the one of this name."""
        for journal in list(self._written):
            if journal.folder.name != f"block-{but}" and journal is not self._running:
                self._written.remove(journal)
                journal.discard()

    @muted()
    def take_back(self, *names: str) -> None:
        """Undoes these blocks, if a dead leader has begun them."""
        if versions := earliest(map(self._journal, names)):
            take_back(versions, new_aside(self._root))
            forbid_use(lost_in(versions))
            self.discard_all()

    def discard_all(self) -> None:
        """Also deletes the journals of dead workers."""
        for folder in self._root.glob("block-*"):
            Journal(folder).discard()


current: BlockJournals | None = None  # A replay and plain `python` have none.
