"""Takes back what the script has done to its files since the checkpoint from which it resumes.

The steps after that checkpoint run again. They would otherwise append their lines twice, or fail
to remove a file that has gone already. So each save begins a journal. A *stamp* says how this run
has left a file, so that a file with other writers is never taken back.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal import open_files
from teson.common.journal.databases import is_unchanged, stamp_of
from teson.common.journal.journal import Journal, Kind, earliest, name_of, take_back
from teson.common.replacing import write_json
from teson.launch.runtime import notes, process
from teson.launch.runtime.journals import mappings
from teson.notices import AsUnderTorchrun, Cost

from .recording import Selector, forbid_use, lost_in, new_aside, root_of
from .unfinished import take_back_writes

_JOURNALS_MAX = 16  # if the checkpoints cannot be listed
_SHARED = "shared"  # the stamp of a file that someone else has changed


class Rollback:
    """The journals of one run, to which all its workers add. Each is named after its rounds."""

    def __init__(self, run_dir: str, checkpoint_dir: str | None, select: Selector) -> None:
        self._select = select
        self._root = root_of(run_dir)
        self._checkpoints = Path(checkpoint_dir or Path(run_dir, "checkpoints")).absolute()
        self._latest = self._root / "latest"  # names the journal of the latest save
        self._journal = Journal(self._root / "0")
        self._unstamped: set[str] = set()
        self._given: set[str] = set()  # the paths in the command line of a running program
        self._restored: Path | None = None  # the note that one worker has restored the files
        self.is_recording = False
        self._mapped_at: dict[str, str] = {}  # the stamp of each mapped file at that time

    def go_live(self, rounds: int, step: int) -> None:
        """The script has reached the state of so many rounds. The first worker restores the files.

        Call `end_step` after each step, by the first of which all workers have made this call."""
        if not process.worker().is_following:
            restore = partial(self._restore, rounds, step)
            forbid_use(notes.agree("rollback", restore, per_session=True))
            self._restored = notes.path_of("rollback", per_session=True)
        self.is_recording = True
        self._keep_mapped()

    def end_step(self) -> None:
        if self._restored:
            self._restored.unlink(missing_ok=True)
            self._restored = None

    @muted()
    def begin(self, rounds: int, step: int) -> None:
        """Begins the journal of the state that is being saved after so many rounds."""
        with suppress(OSError):  # A save must not fail for want of a journal.
            (self._root / str(rounds)).mkdir(parents=True, exist_ok=True)
            write_json(self._root / str(rounds) / "step", step, is_shared=True)
            write_json(self._latest, rounds, is_shared=True)
            self._thin_out()
            self._keep_mapped()

    def note_mapping(self, path: str, is_new: bool) -> None:
        """Takes the file of a writable `numpy.memmap`, whose writes raise no event."""
        self._mapped_at.setdefault(path, "" if is_new else stamp_of(path))

    @muted()
    def _keep_mapped(self) -> None:
        """A file that has never changed gets no copy, since it may be a huge data set."""
        for path in mappings.paths() if self.is_recording else ():
            with suppress(OSError):
                self._stamp_file(path).unlink(missing_ok=True)
                is_written = stamp_of(path) != self._mapped_at.get(path)
                self._keep(FileEvent(Change.AMEND if is_written else Change.UNKNOWN, path))

    def _keep(self, event: FileEvent) -> None:
        folder = self._root / self._latest.read_text().strip()
        if folder != self._journal.folder:
            self._journal = Journal(folder)
        self._journal.keep(event)

    def _thin_out(self) -> None:
        """Leaves one journal for each checkpoint, and so one version of each file."""
        names = (each.name for each in self._checkpoints.glob("inc-*"))
        steps = {int(found[1]) for name in names if (found := re.search(r"-step-(\d+)$", name))}
        journals = self._journals()
        last = None
        for number, journal in enumerate(journals):
            if steps:
                is_needed = _may_be_saved(journal, steps)
            else:
                is_needed = number >= len(journals) - _JOURNALS_MAX
            if is_needed:
                last = journal
            elif last:
                last.absorb(journal)
            else:
                self._delete(journal)

    def _delete(self, journal: Journal) -> None:
        """Deletes a journal, and the stamps that no other journal needs."""
        paths = earliest([journal]).keys()
        journal.discard()
        for path in paths - earliest(self._journals()).keys() if paths else ():
            self._stamp_file(path).unlink(missing_ok=True)

    def note(self, event: FileEvent) -> None:
        """Is told of a change that this process is about to make."""
        if not (part := self._select(event)):
            return
        with suppress(OSError):  # The script's write must not fail either.
            if self.is_recording:
                self._keep(part)
            for path in filter(None, (part.path, part.source)):
                is_own = path in self._unstamped or path in self._given
                if not is_own and self._has_other_writers(path):
                    continue
                if part.change == Change.UNKNOWN and path not in self._unstamped:
                    if self.is_recording:  # It may be the program's source, which a user may edit.
                        self._given.add(path)
                        self._stamp_file(path).write_text(stamp_of(path))
                else:
                    self._given.discard(path)
                    self._stamp_file(path).unlink(missing_ok=True)
                    if self.is_recording:
                        self._unstamped.add(path)

    def note_touch(self, file: Any, *_: object) -> None:
        """`os.utime` is about to change a stamp, as `shelve` does at each open."""
        with muted(), suppress(OSError, TypeError):
            path = os.path.realpath(os.fsdecode(file))
            if self._stamp_file(path).exists() and not self._has_other_writers(path):
                self._stamp_file(path).unlink()
                self._unstamped.add(path)

    def stamp(self) -> None:
        """Records how this process has left its files. Call it before any wait for the others."""
        open_files.flush()
        for paths in filter(None, (self._unstamped, self._given)):
            self._stamp(paths)

    def end_program(self) -> None:
        self._stamp(self._given)

    @muted()
    def _stamp(self, paths: set[str]) -> None:
        paths -= mappings.paths()  # They change unseen, so a stamp would suggest another writer.
        while paths:
            path = paths.pop()
            with suppress(OSError):
                self._stamp_file(path).write_text(stamp_of(path))

    def _stamp_file(self, path: str) -> Path:
        return self._root / f"{name_of(path)}.stamp"

    def _has_other_writers(self, path: str) -> bool:
        """A file without a stamp was being written by this run."""
        try:
            stamp = self._stamp_file(path).read_text()
        except FileNotFoundError:
            return False
        if not stamp or is_unchanged(stamp, stamp_of(path)):
            return False
        self._stamp_file(path).write_text(_SHARED)
        return True

    def _journals(self) -> list[Journal]:
        numbers = sorted(int(each.name) for each in self._root.glob("*") if each.name.isdigit())
        return [Journal(self._root / str(number)) for number in numbers]

    @muted()
    def _restore(self, rounds: int, step: int) -> dict[str, str]:
        """Takes the files back to the save after so many rounds, and begins its journal anew.

        Returns what `forbid_use` takes. A death in here is harmless, since the journals go last."""
        journals = [each for each in self._journals() if int(each.folder.name) >= rounds]
        is_covered = journals and journals[0].folder.name == str(rounds)
        versions = earliest(journals if is_covered else ())
        shared = {path for path in versions if self._has_other_writers(path)}
        own = versions.keys() - shared
        # A new folder with other files in it stays whole, since it may count as a finished export.
        mixed = tuple(
            f"{path}/"
            for path, version in versions.items()
            if version.kind == Kind.MISSING and not own.issuperset(map(str, Path(path).rglob("*")))
        )
        restored = {path: versions[path] for path in own if not f"{path}/".startswith(mixed)}
        for path in restored:
            self._stamp_file(path).unlink(missing_ok=True)
        take_back_writes(self._root)
        aside = new_aside(self._root)
        paths = take_back(restored, aside)
        lost = lost_in(restored)
        for journal in reversed(journals):
            self._delete(journal)
        for folder in self._root.glob("*-*/"):  # those of the dead workers' blocks
            Journal(folder).discard()
        self.begin(rounds, step)
        if paths:
            more = f" and {len(paths) - 1} more" if paths[1:] else ""
            text = (
                f"some steps run again, so their changes to '{paths[0]}'{more} are undone. The "
                f"later versions are in '{aside.folder}'"
            )
            process.worker().warn(Cost(text))
        if logs := sorted(path for path in shared if versions[path].kind == Kind.GROWN):
            text = f"another process writes to {logs} too, so the repeated steps' lines stay there"
            process.worker().warn(AsUnderTorchrun(text))
        return lost


def _may_be_saved(journal: Journal, steps: set[int]) -> bool:
    """Whether the journal's state is among the checkpoints of these `steps`, or on its way."""
    with suppress(OSError, ValueError):
        step = int((journal.folder / "step").read_text())
        return step in steps or step > max(steps)
    return True


current: Rollback | None = None  # A replay and plain `python` have none.
