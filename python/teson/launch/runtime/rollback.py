"""Takes back what the script has done to its files since the checkpoint from which it resumes.

The steps after that checkpoint run again. They would otherwise append their lines twice, or fail
to remove a file that has gone already. So each save begins a journal (file_journal.py) in the run's
folder. A *stamp* says how this run has left a file, so that a file with other writers is never
taken back.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from teson.common.file_events import FileEvent, muted
from teson.common.kept_files import KeptFiles
from teson.common.replacing import write_json
from teson.notices import Cost

from . import file_journal, notes, process
from .call_site import is_scripts_call

STAGING = ".teson-partial"  # the folder in which an export is written before it is renamed
_JOURNALS_MAX = 16
_SHARED = "shared"  # the stamp of a file that someone else has changed


class Rollback:
    """The journals of one run, to which all its workers add."""

    def __init__(self, run_dir: str, is_ours: Callable[[str], bool]) -> None:
        """`is_ours` tells Tesón's own entries of the run's folder from the script's files."""
        self._is_ours = is_ours
        self._folder = Path(run_dir, "undo").absolute()
        self._latest = self._folder / "latest"  # names the journal of the latest save
        self._unstamped: set[str] = set()
        self._restored: Path | None = None  # the note that one worker has restored the files
        self.is_recording = False

    def go_live(self, rounds: int) -> None:
        """The script has reached the state of so many rounds. The first worker restores the files.

        Call `end_step` after each step, by the first of which all workers have made this call."""
        if not process.worker().is_following:
            notes.agree("rollback", partial(self._restore, rounds), per_session=True)
            self._restored = notes.path_of("rollback", per_session=True)
        self.is_recording = True

    def end_step(self) -> None:
        if self._restored:
            self._restored.unlink(missing_ok=True)
            self._restored = None

    @muted()
    def begin(self, rounds: int) -> None:
        """Begins the journal of the state that is being saved after so many rounds."""
        with suppress(OSError):  # A save must not fail for want of a journal.
            (self._folder / str(rounds)).mkdir(parents=True, exist_ok=True)
            write_json(self._latest, rounds, is_shared=True)
            for old in self._journals()[:-_JOURNALS_MAX]:
                self._delete(old)

    def _delete(self, journal: Path) -> None:
        """Deletes a journal, and the stamps that no other journal needs."""
        names = [each.stem for each in journal.glob("*.json")]
        shutil.rmtree(journal)
        others = self._journals()
        for name in names:
            if not any((each / f"{name}.json").exists() for each in others):
                (self._folder / f"{name}.stamp").unlink(missing_ok=True)

    def records(self, event: FileEvent) -> bool:
        """Whether the script makes this change, and makes it again if its code runs again."""
        if not self.is_recording or self._is_ours(event.path) or not is_scripts_call():
            return False
        return STAGING not in event.path + event.source  # A library's export must stay whole.

    def note(self, event: FileEvent) -> None:
        """Is told of a change that this process is about to make."""
        if not self.records(event):
            return
        with suppress(OSError, ValueError):  # The script's write must not fail either.
            journal = self._folder / self._latest.read_text().strip()
            for path in file_journal.keep(journal, event):
                if path not in self._unstamped and not self._has_other_writers(path):
                    self._stamp_file(path).unlink(missing_ok=True)
                    self._unstamped.add(path)

    @muted()
    def stamp(self) -> None:
        """Records how this process has left its files. Call it before any wait for the others."""
        while self._unstamped:
            path = self._unstamped.pop()
            with suppress(OSError):
                self._stamp_file(path).write_text(stamp_of(path))

    def _stamp_file(self, path: str) -> Path:
        return self._folder / f"{file_journal.name_of(path)}.stamp"

    def _has_other_writers(self, path: str) -> bool:
        """A file without a stamp was being written by this run."""
        file = self._stamp_file(path)
        if not file.exists() or file.read_text() in ("", stamp_of(path)):
            return False
        file.write_text(_SHARED)
        return True

    def _journals(self) -> list[Path]:
        return sorted(filter(Path.is_dir, self._folder.glob("*")), key=lambda x: int(x.name))

    @muted()
    def _restore(self, rounds: int) -> None:
        """Takes the files back to the save after so many rounds, and begins its journal anew.

        A death in here is harmless, since the journals are deleted last."""
        journals = [each for each in self._journals() if int(each.name) >= rounds]
        is_covered = journals and int(journals[0].name) == rounds
        entries = file_journal.earliest_versions(journals if is_covered else ())
        own = {path for path in entries if not self._has_other_writers(path)}
        # A new folder with other files in it stays whole, since it may count as a finished export.
        mixed = [
            f"{path}/"
            for path in entries
            if entries[path][0] is None and not own.issuperset(map(str, Path(path).rglob("*")))
        ]
        paths = sorted(each for each in own if not f"{each}/".startswith(tuple(mixed)))
        aside = KeptFiles(self._folder.with_name("set_aside") / os.urandom(4).hex())
        for path in reversed(paths):
            self._stamp_file(path).unlink(missing_ok=True)
            file_journal.take_back(Path(path), *entries[path], aside)
        for journal in reversed(journals):
            self._delete(journal)
        self.begin(rounds)
        if paths:
            more = f" and {len(paths) - 1} more" if paths[1:] else ""
            text = (
                f"some steps run again, so their changes to '{paths[0]}'{more} are undone. The "
                f"later versions are in '{aside.folder}'"
            )
            process.worker().warn(Cost(text))


def stamp_of(path: str) -> str:
    """Returns a text that changes whenever the file is written."""
    if not os.path.isfile(path):
        return "no file"
    status = os.stat(path)
    return f"{status.st_size} {status.st_mtime_ns}"


current: Rollback | None = None  # A replay and plain `python` have none.
