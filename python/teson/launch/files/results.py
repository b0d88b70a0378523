"""Lists the files that a run writes once training begins, so that a restart leaves them alone."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from teson.common import file_events

from . import landlock, private_copies, programs
from .repeats import sparing
from .unshared import is_own_entry

_REWRITTEN = "rewritten:"  # This prefix marks a rewritten file's path in the list.
_REMOVED = "removed:"  # and this one a path that the script has removed or renamed
_CHECKSUMS_MAX = 256  # A file that each stage rewrites is among the first files touched.
_ADDITIONS = file_events.Change.AMEND, file_events.Change.UPDATE


class Results:
    """Records this worker's writes, and spares the run's earlier results until `go_live`.

    The list of results is a file in the run's folder, to which all workers append. Each entry is a
    path and a slash between two NUL bytes, so a substring search finds a path or its contents."""

    def __init__(self, run_dir: str, others_train: bool) -> None:
        self._run_dir = Path(run_dir).resolve()
        self._list = self._run_dir / "notes/results"
        self._written: set[str] = set()  # the paths that this process has written
        # `_touched` has paths in order, including writes before the training and diverted writes.
        self._touched: dict[str, None] = {}
        self._rewritten: set[str] = set()
        self._is_live = False
        self._protection = ExitStack()
        # Each save leaves a witness. Without a witness, the run begins again and rewrites its
        # files.
        self.is_repeating = others_train or (self._run_dir / "witness").exists()
        if self.is_repeating:
            self._protection.enter_context(private_copies.keeping(self._is_rewritten))
            self._protection.enter_context(sparing(self._has_results, is_guarded=False))
            # A program may still add files, since it may have to set a new host up.
            confinement = programs.Confinement(
                self._beside_results,
                landlock.Access.ADD,
                is_threatened_at=self._has_results,
                watch=self._watch,
            )
            self._protection.enter_context(programs.confined(confinement))
        file_events.listen(self.note)

    def checksums(self) -> dict[str, int | None]:
        """Returns checksums of the script's files, which `private_copies.publish` needs later."""
        paths = list(self._touched)[:_CHECKSUMS_MAX]
        return {path: private_copies.checksum(path) for path in paths}

    def go_live(self) -> None:
        """Stops sparing files, since the script now does what the run has not done before."""
        self._protection.close()
        self.is_repeating = False
        self._is_live = True
        # A file from before the training counts as a result only if the file is still open.
        self._written &= set(map(os.path.realpath, Path("/proc/self/fd").iterdir()))
        for path in list(self._written):
            self._add(path)

    def note(self, event: file_events.FileEvent) -> None:
        """Lists a file when it is first changed, and again when it is first overwritten."""
        if is_own_entry(event.path, str(self._run_dir)):
            return
        loses_data = event.change not in _ADDITIONS and os.path.isfile(event.path)
        # Another worker's version of the same write does not count.
        is_second = event.path in self._touched and event.path not in self._rewritten
        self._touched[event.path] = None
        if self._is_live and loses_data and is_second:
            self._rewritten.add(event.path)
            self._add(_REWRITTEN + event.path)

        gone = event.path if event.change == file_events.Change.REMOVE else event.source
        if gone and self._is_live and not landlock.version():
            self._add(_REMOVED + gone)

        is_new = event.path not in self._written
        is_idle = event.change == file_events.Change.MAKE_FOLDER and os.path.exists(event.path)
        if is_new and not is_idle:
            self._written.add(event.path)
            if self._is_live:
                self._add(event.path)

    def _add(self, path: str) -> None:
        with suppress(OSError):  # A full disk here must not fail a write to another disk.
            self._list.parent.mkdir(exist_ok=True)
            with self._list.open("ab") as file:
                file.write(os.fsencode(f"\0{path}/\0"))

    def _is_rewritten(self, path: str) -> bool:
        """Whether the run has overwritten its own version of this file."""
        # `note` is not called for a diverted write, so the write is noted here.
        self._touched[path] = None
        entry = os.fsencode(f"\0{_REWRITTEN}{path}/\0")
        return self._list.exists() and entry in self._list.read_bytes()

    def _listed(self, prefix: str = "") -> set[Path]:
        entries = os.fsdecode(self._list.read_bytes() if self._list.exists() else b"").split("\0")
        return {Path(each[len(prefix) :]) for each in entries if each.startswith(f"{prefix}/")}

    def _watch(self) -> Callable[[], list[Path]]:
        """Returns a function that finds the results which are gone, unless through the script."""
        present = list(filter(os.path.lexists, self._listed()))

        def lost() -> list[Path]:
            gone = [each for each in present if not os.path.lexists(each)]
            removed = self._listed(_REMOVED)
            return [each for each in gone if removed.isdisjoint([each, *each.parents])]

        return lost

    def _beside_results(self) -> Iterator[str]:
        """Yields the largest folders, and the files, that neither are nor hold results."""
        results = self._listed()
        ancestors = {folder for each in results for folder in each.parents}
        if not ancestors:
            yield "/"
        for folder in ancestors:
            if results.isdisjoint([folder, *folder.parents]):
                with suppress(OSError):
                    others = set(folder.iterdir()) - ancestors - results
                    yield from (str(each) for each in others if not each.is_symlink())

    def _has_results(self, path: str) -> bool:
        """Whether `path` is a result, contains a result, or lies in a folder that is a result."""
        if path in self._written or not (os.path.exists(path) and self._list.exists()):
            return False
        names = os.fsdecode(self._list.read_bytes())
        return f"\0{path}/" in names or any(f"\0{each}/\0" in names for each in Path(path).parents)


current: Results | None = None  # A replay has none.
