"""Decides what becomes of this worker's file changes in a guarded block.

The main process changes the real files. A follower changes an overlay, in which it finds what it
has written. In a loop it may run a block beside the main process, and so keeps the overlay until
the next round. Should that round make it the leader, its files land in the dead leader's place.
"""

from __future__ import annotations

import fcntl
import io
import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

from teson.common import file_events
from teson.common.file_events import is_muted, muted
from teson.common.journal import open_files
from teson.common.journal.databases import copy_database
from teson.common.journal.journal import Journal, release_links
from teson.common.own_code import is_scripts_call
from teson.launch import FilePath, Refusal
from teson.launch.compat import PYTHON, Original
from teson.launch.runtime import process
from teson.launch.runtime.call_site import script_location
from teson.launch.runtime.journals import mappings, recording
from teson.launch.runtime.journals.recording import new_aside, root_of
from teson.launch.runtime.journals.unfinished import (
    UnfinishedWrites,
    call_at_close,
    take_back_writes,
)
from teson.notices import NotChecked, Notice, accepts_changes

from .. import private_copies, programs, repeats
from ..unshared import UnsharedPaths
from .diversion import Diversion, Timing
from .overlay import OMITTED, Overlay, is_omitted, lineage
from .undiverted import UndivertedWrites
from .unguarded import UnguardedWrites

# Eight followers then fill at most a quarter of the temporary folder with one file each.
_FREE_SPACE_SHARE_MAX = 1 / 32


class Writer:
    """One worker's role as a writer of files."""

    def __init__(
        self, run_dir: str, warn: Callable[[Notice], None], workers: int, is_sharded: bool = False
    ) -> None:
        self._warn = warn
        self._has_peers = workers > 1
        self._unshared = UnsharedPaths(run_dir)
        self.is_unshared = self._unshared.__contains__
        self._root = root_of(run_dir)
        # A follower that saw the main process's changes would skip work that seems done, or read
        # a file that is half written. This journal shows it the files from before the blocks.
        self._earlier = Journal(self._root / "stretch-0")
        self._unfinished = UnfinishedWrites(self._root)
        self.unguarded = UnguardedWrites(run_dir, self._unshared.host_of, is_sharded)
        self.undiverted = UndivertedWrites(run_dir, self._unshared, warn, workers)
        self._diversion = Diversion(self._unshared, self._earlier, self.undiverted.add_folder)
        self.on_lost_write: Callable[[str], None] = lambda _: None
        self.on_append: Callable[[IO[Any]], None] = lambda _: None  # gets the script's logs
        self.is_in_block = False
        self._is_in_round = False
        self._is_in_native_write = False
        self._leads = False
        self._notes_writes = False  # whether the next leader could take back the running write
        self._is_followed = False  # whether the other workers are running the same block now
        # A *stretch* is the time between two rounds. `_position` has the number of earlier rounds,
        # and of this stretch's blocks that all workers have run at the same time.
        self._position = (0, 0)
        self._has_written = False  # whether this stretch's blocks have changed a real file
        # The main process puts its position here, once the files up to there are complete.
        self._finished = Path(run_dir, "session_notes", "finished_block").absolute()
        self._denied_program = ""  # where this stretch has started one that could not write
        self._dropped_folders: set[str] = set()
        self._arrays = weakref.WeakValueDictionary[int, Any]()  # privately mapped files, by id

    def listen(self) -> None:
        """Call this after all other journals have begun to listen."""
        file_events.listen(self._keep, wants_details=True)
        file_events.listen(self._note)

    @contextmanager
    def leading(self, timing: Timing, is_repeated: bool) -> Iterator[None]:
        """Surrounds a block on the main process. `is_repeated`: the other workers run it too."""
        with self._outermost() as stack:
            if stack and is_repeated and self._has_peers:
                stack.enter_context(self.undiverted.watching())
            is_unawaited = stack and timing == Timing.TOGETHER
            with self._noting_writes(is_repeated) if is_unawaited else nullcontext():
                yield
            if is_unawaited and is_repeated:  # After an exception, the files may be incomplete.
                self._report_finished()

    @contextmanager
    def following(self, timing: Timing) -> Iterator[None]:
        """Surrounds a block on a worker that is not the main process."""
        with self._outermost() as stack:
            if stack:
                stack.callback(self._count_block if timing == Timing.TOGETHER else self.drop)
                stack.enter_context(self._diversion.installed(timing))
                stack.enter_context(self.confining(lambda: self._diversion.is_active))
                stack.callback(self._divert, False)
                self._divert(True)
                stack.enter_context(self.undiverted.watching())
            yield

    def confining(
        self, is_active: Callable[[], bool] = lambda: True
    ) -> AbstractContextManager[None]:
        """Surrounds a block whose programs may change files only on the main process."""
        return programs.confined(
            programs.Confinement(self._unshared.writable, is_active=is_active, on_denial=self._deny)
        )

    def _deny(self) -> None:
        if self._diversion.is_active and self._diversion.timing == Timing.TOGETHER:
            self._denied_program = script_location()

    @contextmanager
    def _outermost(self) -> Iterator[ExitStack | None]:
        """Yields None within another block, whose role then holds."""
        if self.is_in_block:
            yield None
            return
        self.unguarded.release()
        self.is_in_block = True
        try:
            with ExitStack() as stack:
                yield stack
        finally:
            self.is_in_block = False

    @muted()
    def _divert(self, is_on: bool) -> None:
        """Switches the diversion, also for the files that earlier blocks have left open."""
        self._diversion.is_on = is_on
        if is_on:  # Until the next round, this worker reads back what it has written.
            mappings.divert(lambda _: True)
        repeats.redirect_shared(lambda path: is_on or repeats.is_spared(path), self._open_log)

    def _open_log(self, path: str, flags: int) -> int:
        """The lines that the main process is writing at the same time may have to land."""
        if repeats.is_spared(path) or self._diversion.timing != Timing.TOGETHER:
            return private_copies.open_descriptor(path, flags)
        return os.open(self._diversion.overlay.file_to_append_to(path), flags | os.O_CREAT, 0o666)

    @contextmanager
    def in_round(self, rounds: int) -> Iterator[None]:
        """Surrounds a round, after which there have been so many `rounds`.

        Items write real files. The leader has left all earlier blocks when the round ends."""
        was_on = self._diversion.is_on
        if was_on:
            self._divert(False)
        mappings.divert(repeats.is_spared)
        self.end_writes()
        self._is_in_round = True
        with self.undiverted.in_round(rounds):
            yield
        self._is_in_round = False
        self.unguarded.end_round(rounds)
        if self._leads and self._earlier.versions:
            self._earlier.discard()
        self._earlier = Journal(self._root / f"stretch-{rounds}")
        self.drop()
        self._position = (rounds, 0)
        self._has_written = False
        self._denied_program = ""
        if was_on and self.is_in_block and not self._leads:
            self._divert(True)

    def end_writes(self) -> None:
        """Lets the files stand that are still open, such as logs."""
        self._unfinished.end_all()
        self.unguarded.end_writes()

    def set_leads(self, leads: bool, repeats_block: bool = False) -> None:
        """Takes the news of who leads. A new leader completes its predecessor's files.

        Raises OSError if it cannot, as the script's own write would."""
        is_new = leads and not self._leads
        self._leads = leads
        if is_new:
            self._take_over(repeats_block)

    @muted()
    def _take_over(self, repeats_block: bool) -> None:
        """Half-written files are taken back first, so that this worker's copies land on top. The
        earlier versions go last, since landing needs their sizes."""
        taken_back = take_back_writes(self._root)
        repeats.flush_shared()
        open_files.flush()
        self._earlier.refresh()
        lost = set() if repeats_block else set(taken_back)
        if not self._was_finished():
            if self._denied_program and not accepts_changes():
                raise Refusal(
                    "the main process has died in a block that all workers run, so the files of "
                    f"the program at {self._denied_program} may be incomplete. Repeat the command, "
                    "and start that program in job.once()"
                )
            landed, omitted = self._diversion.overlay.land(new_aside(self._root))
            lost = lost.difference(landed).union(omitted)
        for path in sorted(lost):
            outcome = "has its earlier contents" if os.path.exists(path) else "is missing"
            text = f"the main process died while it wrote '{path}', so that file {outcome}"
            self._warn(NotChecked(text))
            self.on_lost_write(path)
        for folder in self._root.glob("stretch-*"):
            Journal(folder).discard()
        self._earlier = Journal(self._earlier.folder)
        self.drop()
        repeats.create_shared()

    def _count_block(self) -> None:
        rounds, blocks = self._position
        self._position = (rounds, blocks + 1)

    @muted()
    def _report_finished(self) -> None:
        self._count_block()
        if self._has_written:
            with suppress(OSError):  # Without the note, a successor writes the files once more.
                self._finished.parent.mkdir(exist_ok=True)
                self._finished.write_text(repr(self._position))

    def _was_finished(self) -> bool:
        """Whether the last main process has written the files that are in the overlay."""
        with suppress(OSError):
            return self._finished.read_text() == repr(self._position)
        return False

    def drop(self) -> None:
        """Deletes the overlay. Files that are still open or mapped go on as the real files."""
        overlay = self._diversion.overlay
        mappings.divert(repeats.is_spared)
        if overlay.is_empty and not self._arrays:
            overlay.earlier = self._earlier
            return
        with muted():
            self._dropped_folders.update(overlay.private_folders())
            repeats.redirect_shared(repeats.is_spared)
            while self._arrays:
                _, array = self._arrays.popitem()
                if os.path.exists(array.filename):
                    mappings.remap(array, mmap.MAP_SHARED)
            overlay.discard()
        self._diversion.overlay = Overlay(self._earlier)

    def attach_later(self, array: Any) -> None:
        """Gives a mapping its real file when the overlay is dropped."""
        self._arrays[id(array)] = array

    def _keep(self, event: file_events.FileEvent) -> None:
        if self._is_followed and not self._is_in_round and event.path not in self._unshared:
            self._has_written = True
            self._earlier.keep(event)
        release_links(self._root, event)

    def _note(self, event: file_events.FileEvent) -> None:
        """Is told of each change to a real file."""
        self._has_written |= self._notes_writes
        self.undiverted.note(event)
        self._make_dropped_folder(event)

    def _make_dropped_folder(self, event: file_events.FileEvent) -> None:
        """Makes a folder that a block has made only privately, once a real file is to go there.

        Such a folder has a name of this worker's own, for example with the time."""
        folder = os.path.dirname(event.path)
        if folder in self._dropped_folders and event.change != file_events.Change.REMOVE:
            self._dropped_folders.difference_update(lineage(folder))
            with suppress(OSError):  # The script's own call reports the problem.
                os.makedirs(folder, exist_ok=True)

    @contextmanager
    def _noting_writes(self, is_repeated: bool) -> Iterator[None]:
        open_files.flush()
        self._notes_writes = True
        self._is_followed = is_repeated and self._has_peers
        try:
            yield
        finally:
            open_files.flush()
            self._notes_writes = self._is_followed = False
        self._unfinished.end_all()

    def open_file(
        self, original: Original, file: Any, mode: str = "r", *others: object, **keywords: object
    ) -> object:
        """Wraps `open`, for as long as the process lives."""
        if not set(mode) & set("wax+"):
            return original(file, mode, *others, **keywords)
        is_scripts = is_scripts_call()

        def open_followed(**opener: object) -> IO[Any]:
            stream: IO[Any] = original(file, mode, *others, **keywords | opener)
            if is_scripts:
                recording.follow(stream, is_early="w" in mode and self._has_peers)
            return stream

        is_new_version = bool(set(mode) & set("wx")) and not keywords.get("opener")
        path = self._shared_path(file) if is_new_version else None
        if path and is_scripts and self._is_unguarded():
            self.undiverted.known.add(path)
            return self.unguarded.open(path, open_followed)
        end = self._begin_write(path)
        stream = open_followed()
        if end:
            call_at_close(stream, end)
        if is_scripts and "a" in mode:
            self.on_append(stream)
        return stream

    def write_descriptor(self, original: Original, descriptor: int, data: bytes, /) -> object:
        """Wraps `os.write`, whose file may have been opened before the running block."""
        if not is_scripts_call():
            return original(descriptor, data)
        is_appending = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND and descriptor > 2
        path = os.readlink(f"/proc/self/fd/{descriptor}") if is_appending else ""
        if os.path.isfile(path) and (repeats.is_spared(path) or self.diverts(path)):
            with muted(), io.FileIO(self._open_log(path, os.O_RDWR | os.O_APPEND), "a") as file:
                return file.write(data)
        open_files.announce_write(descriptor)
        return original(descriptor, data)

    def _shared_path(self, file: object) -> str | None:
        """Returns the real path of a file that other workers may write or need too."""
        if is_muted() or not self._has_peers or not isinstance(file, (str, bytes, os.PathLike)):
            return None
        if not file_events.holds_data(os.path.abspath(os.fsdecode(file))):
            return None
        path = os.path.realpath(os.fsdecode(file))
        return None if path in self._unshared else path

    def _is_unguarded(self) -> bool:
        is_within = self.is_in_block or self._is_in_round or self._is_in_native_write
        return not is_within and process.is_main_thread()

    def _begin_write(self, path: str | None) -> Callable[[], None] | None:
        """Prepares for a death in a write that no other worker may repeat. Returns its end."""
        return self._unfinished.begin(path) if path and self._notes_writes and self._leads else None

    def diverts(self, file: object) -> bool:
        """Whether the running code's changes to this file go to the overlay."""
        if not self._diversion.is_active:
            return False
        with muted():
            return self._diversion.shared_path(file) is not None

    @muted()
    def private_file(self, file: object) -> str:
        """Returns where native code is to write anew a file that this worker `diverts`."""
        path = self._diversion.shared_path(file)
        assert path
        self._diversion.overlay.remove(path)
        return self._diversion.overlay.place_for(path)

    def write_privately(self, file: FilePath, write: Callable[[Any], None], size: int) -> None:
        """Lets native code `write` about `size` bytes to a file that this worker `diverts`."""
        overlay = self._diversion.overlay
        with muted():
            path = self._diversion.shared_path(file)
            assert path
            is_there = overlay.locate(path) == path and os.path.isfile(path)
            if is_there and self._diversion.timing == Timing.AFTER_MAIN:
                return
            copy = self.private_file(file)
            if size <= shutil.disk_usage(os.path.dirname(copy)).free * _FREE_SPACE_SHARE_MAX:
                write(copy)
                return
            # The call still runs, since the other shards may count on it to gather tensors.
            os.symlink(os.devnull, copy)
            write(copy)
            os.remove(copy)
            Path(copy).write_bytes(OMITTED)

    def write_natively(self, file: FilePath, write: Callable[[Any], None]) -> None:
        """Lets native code `write` a real file."""
        path = self._shared_path(file)
        if path and self._is_unguarded() and is_scripts_call():
            self._is_in_native_write = True
            try:
                self.unguarded.write_natively(path, lambda other: write(other or file))
            finally:
                self._is_in_native_write = False
            return
        end = self._begin_write(path)
        write(file)
        if end:
            end()

    def original_of(self, path: str) -> str:
        return self._diversion.overlay.original_of(private_copies.original_of(path))

    @muted()
    def has_private(self, path: str) -> bool:
        return self._diversion.overlay.is_private(path)

    @muted()
    def private_database(self, path: str) -> str | None:
        """Returns the overlay's copy of a database that this worker `diverts`, if it may land."""
        overlay = self._diversion.overlay
        while self._diversion.timing == Timing.TOGETHER:
            if overlay.is_private(path):
                return overlay.place_for(path)
            source = overlay.locate(path)
            if os.path.exists(source):
                copy_database(source, overlay.place_for(path))
            if self._diversion.refresh():  # The main process may have changed it meanwhile.
                Path(overlay.place_for(path)).unlink(missing_ok=True)
            else:
                return overlay.place_for(path)
        return None

    def file_to_read(self, file: Any) -> Any:
        """Returns the path at which native code finds this worker's version of `file`."""
        if not self._diversion.is_active:
            return file
        with muted():
            self._diversion.refresh()
            found = self._diversion.file_to_read(file)
            if found is not file and is_omitted(found):
                raise Refusal(
                    f"all workers run the guarded block that saves and loads '{file}', but "
                    f"{tempfile.gettempdir()} has too little room for each worker's own copy. Set "
                    "TMPDIR to a larger disk, or move the save into job.once()"
                )
        return found

    def make_temporary(self, folder: Any, make: Callable[[], Any]) -> Any:
        """Lets tempfile `make` a path in `folder`, and returns the path or a pair that ends in it.

        A follower's file in an output folder is private, since it is about to be renamed."""
        is_diverted = self._diversion.is_active
        if is_diverted and folder not in (None, tempfile.gettempdir()):
            return make()
        with muted() if is_diverted else nullcontext():
            made = make()
            self._unshared.add_temporary(os.fsdecode(made[1] if isinstance(made, tuple) else made))
        return made


def adapt_tempfile() -> None:
    """Tells the `current` writer of this process's temporary files."""

    @PYTHON.wrap("tempfile:mkdtemp")
    def make_folder(
        original: Original, suffix: Any = None, prefix: Any = None, dir: Any = None
    ) -> object:
        make = partial(original, suffix, prefix, dir)
        return current.make_temporary(dir, make) if current else make()

    @PYTHON.wrap("tempfile:_mkstemp_inner")
    def make_file(original: Original, dir: Any, *others: object) -> object:
        make = partial(original, dir, *others)
        return current.make_temporary(dir, make) if current else make()


current: Writer | None = None  # A replay and plain `python` have none.
