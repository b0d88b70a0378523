"""Sends a follower's calls of `open`, `os` and `shutil` to its overlay."""

from __future__ import annotations

import enum
import errno
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from teson.common.file_events import holds_data, is_muted, muted
from teson.common.journal.journal import Journal
from teson.launch.compat import BZ2, Original

from .. import repeats
from ..interception import patching
from ..unshared import UnsharedPaths
from .overlay import Overlay

_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_FOLDER_WAIT_SECONDS_MAX = 2.0
_FAILED_WAITS_SHARE_MAX = 0.01  # of the worker's time
_POLL_SECONDS = 0.002


class Timing(enum.Enum):
    """When a follower runs a block."""

    AFTER_MAIN = enum.auto()  # The follower has waited, so the real files are the block's result.
    TOGETHER = enum.auto()  # The main process may be anywhere in the block, or before or past it.
    OUT_OF_STEP = enum.auto()  # The follower catches up, or rehearses a step after a stop.


class Diversion:
    """Diverts calls while `is_on`, except those of other code than the guarded block's.

    Each wrapper gets the original function first, and keeps the original's parameter names."""

    def __init__(
        self, unshared: UnsharedPaths, earlier: Journal, on_folder: Callable[[str], None]
    ) -> None:
        """`on_folder` gets each folder that the block makes, where native code may write next."""
        self._on_folder = on_folder
        self.overlay = Overlay(earlier)
        self.is_on = False
        self.timing = Timing.TOGETHER
        self._unshared = unshared
        self._pid = os.getpid()
        self._other_threads: set[threading.Thread] = set()  # those from before the block
        self._next_wait = 0.0  # the earliest time of another wait for a folder

    @contextmanager
    def installed(self, timing: Timing) -> Iterator[None]:
        self.timing = timing
        self._other_threads = set(threading.enumerate()) - {threading.current_thread()}
        wrappers: dict[str, Original] = {
            "builtins:open": self._open,
            "io:open": self._open,
            "tarfile:bltn_open": self._open,
            "os:open": self._open_descriptor,
            "os:stat": self._inspect,
            "os:access": self._inspect,
            "os:listxattr": self._inspect,
            "os:getxattr": self._inspect,
            "os:lstat": partial(self._inspect, follows_link=False),
            "os:readlink": partial(self._inspect, follows_link=False),
            "os:listdir": self._list,
            "os:scandir": self._scan,
            "os:mkdir": self._make_folder,
            "os:rmdir": self._remove_folder,
            "os:remove": self._remove,
            "os:unlink": self._remove,
            "shutil:rmtree": self._remove,
            "os:rename": self._rename,
            "os:replace": self._rename,
            "os:link": self._link,
            "os:symlink": self._link_symbolically,
            "os:truncate": self._truncate,
            "os:chmod": self._set_attributes,
            "os:chown": self._set_attributes,
            "os:setxattr": self._set_attributes,
            "os:utime": self._set_attributes,
        }
        with patching({name: partial(self._dispatch, each) for name, each in wrappers.items()}):
            open_file = partial(self._dispatch, self._open)
            with BZ2.wrapping("bz2:_builtin_open", open_file) if BZ2.is_met() else nullcontext():
                yield

    @property
    def is_active(self) -> bool:
        """Whether the running code's calls are diverted."""
        if not self.is_on or is_muted() or os.getpid() != self._pid:
            return False
        return threading.current_thread() not in self._other_threads

    def _dispatch(
        self, wrapper: Original, original: Original, /, *arguments: object, **keywords: object
    ) -> object:
        has_descriptor = any(k.endswith("dir_fd") and v is not None for k, v in keywords.items())
        # An opener calls `os.open`, which is diverted in its turn.
        if has_descriptor or keywords.get("opener") or not self.is_active:
            return original(*arguments, **keywords)
        with muted():
            self.refresh()
            call = partial(wrapper, original, *arguments, **keywords)
            return self._read(call) if self._only_reads(wrapper, arguments, keywords) else call()

    def refresh(self) -> bool:
        """Learns of the main process's changes. Returns whether there are new ones."""
        return self.timing == Timing.TOGETHER and self.overlay.earlier.refresh()

    def _only_reads(self, wrapper: Original, arguments: Any, keywords: Any) -> bool:
        if wrapper == self._open:
            mode = arguments[1] if len(arguments) > 1 else keywords.get("mode", "r")
            is_descriptor = bool(arguments) and isinstance(arguments[0], int)
            return not is_descriptor and not set(mode) & set("wax+")
        return getattr(wrapper, "func", wrapper) in (self._inspect, self._list, self._scan)

    def _read(self, call: Callable[[], object]) -> object:
        """Repeats a call during which the main process may have changed the file."""
        while True:
            try:
                result = call()
            except OSError:
                if not self.refresh():
                    raise
            else:
                if not self.refresh():
                    return result

    def shared_path(self, file: object, follows_link: bool = True) -> str | None:
        """Returns the overlay's path for a call's argument, or None if the call is not diverted."""
        if not isinstance(file, (str, bytes, os.PathLike)) or not os.fspath(file):
            return None
        given = os.path.join(os.getcwd(), os.fsdecode(file))
        # /dev/stdout and /proc/self/fd lead to other files.
        if given.startswith(("/dev/", "/proc/")) and not holds_data(given):
            return None
        try:
            path = self.overlay.resolve(given, follows_link)
        except RecursionError:  # The call reports a cycle of links itself.
            return None
        return None if path in self._unshared or repeats.is_spared(path) else path

    def _path_to_read(self, file: object, follows_link: bool = True) -> str | None:
        return None if self.overlay.is_transparent else self.shared_path(file, follows_link)

    def file_to_read(self, file: Any) -> Any:
        """Returns the follower's version of a file, or else `file` itself."""
        path = self._path_to_read(file)
        if not path:
            return file
        if self.timing == Timing.AFTER_MAIN:  # The real file has the appended lines.
            found = self.overlay.locate(path)
        else:
            found = self.overlay.file_to_read(path)
        return file if found == os.path.realpath(file) else found

    def _open(
        self, original: Original, file: Any, mode: str = "r", *others: object, **keywords: object
    ) -> object:
        writes = bool(set(mode) & set("wax+"))
        path = self.shared_path(file) if writes else None
        # Unlike another path, an opener leaves the stream with the name that the script has given.
        if path or (not writes and self.file_to_read(file) is not file):
            keywords["opener"] = partial(self._open_descriptor, os.open, mode=0o666)
        stream = original(file, mode, *others, **keywords)
        if path and "r" not in mode:
            repeats.share(stream, path)
        return stream

    def _open_descriptor(
        self, original: Original, path: Any, flags: int, mode: int = 0o777, **keywords: object
    ) -> object:
        shared = self.shared_path(path) if flags & _WRITING else None
        if not shared or os.path.isdir(self.overlay.locate(shared)):
            file = self.file_to_read(path)
        elif flags & os.O_APPEND and not flags & (os.O_RDWR | os.O_TRUNC):
            file = self.overlay.file_to_append_to(shared)
            flags |= os.O_CREAT
        elif flags & (os.O_TRUNC | os.O_EXCL):
            file = self.overlay.place_for(shared)
            flags |= os.O_CREAT
        else:
            file = self.overlay.file_to_update(shared)
        return original(file, flags, mode, **keywords)

    def _inspect(
        self,
        original: Original,
        path: Any,
        *others: object,
        follows_link: bool = True,
        **keywords: object,
    ) -> object:
        shared = self._path_to_read(
            path, follows_link and keywords.get("follow_symlinks") is not False
        )
        return original(self.overlay.locate(shared) if shared else path, *others, **keywords)

    def _changed_folder(self, folder: object) -> str | None:
        shared = None if isinstance(folder, bytes) else self._path_to_read(folder)
        return shared if shared and self.overlay.has_changed(shared) else None

    def _list(self, original: Original, path: Any = ".") -> object:
        shared = self._changed_folder(path)
        return self.overlay.names_in(shared) if shared else original(path)

    def _scan(self, original: Original, path: Any = ".") -> object:
        shared = self._changed_folder(path)
        if not shared:
            return original(path)
        return _Scan(_Entry(os.fspath(path), name) for name in self.overlay.names_in(shared))

    def _make_folder(
        self, original: Original, path: Any, *others: object, **keywords: object
    ) -> None:
        shared = self.shared_path(path, follows_link=False)
        if not shared:
            original(path, *others, **keywords)
        elif not os.path.lexists(self.overlay.locate(shared)):
            os.mkdir(self.overlay.place_for(shared))
            self._await_folder(shared)
            self._on_folder(shared)

    def _await_folder(self, folder: str) -> None:
        """Waits briefly for the real folder, into which unknown native code may write next.

        The follower must not make the folder, since the main process may take an existing folder
        for a finished one. The folder may never come, so waits that fail are kept rare."""
        began = time.monotonic()
        if self.timing != Timing.TOGETHER or began < self._next_wait:
            return
        while not os.path.isdir(folder):
            if time.monotonic() > began + _FOLDER_WAIT_SECONDS_MAX:
                self._next_wait = began + _FOLDER_WAIT_SECONDS_MAX / _FAILED_WAITS_SHARE_MAX
                return
            time.sleep(_POLL_SECONDS)

    def _remove_folder(self, original: Original, path: Any, **keywords: object) -> None:
        shared = self.shared_path(path, follows_link=False)
        is_folder = shared and os.path.isdir(self.overlay.locate(shared))
        if shared and is_folder and self.overlay.names_in(shared):
            # `os.removedirs` goes on until a folder is not empty.
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), os.fspath(path))
        self._remove(original, path, **keywords)

    def _remove(self, original: Original, path: Any, *others: object, **keywords: object) -> None:
        if shared := self.shared_path(path, follows_link=False):
            self.overlay.remove(shared)
        else:
            original(path, *others, **keywords)

    def _rename(self, original: Original, src: Any, dst: Any, **keywords: object) -> None:
        source = self.shared_path(src, follows_link=False)
        target = self.shared_path(dst, follows_link=False)
        if source and target:
            self.overlay.rename(source, target)
        elif target:
            self.overlay.remove(target)
            shutil.move(src, self.overlay.place_for(target))
        elif source:
            found = self.overlay.file_to_read(source)
            with suppress(FileNotFoundError):
                (shutil.copytree if os.path.isdir(found) else shutil.copyfile)(found, dst)
            self.overlay.remove(source)
        else:
            original(src, dst, **keywords)

    def _link(self, original: Original, src: Any, dst: Any, **keywords: object) -> None:
        source = self.file_to_read(src)
        if not (target := self.shared_path(dst, follows_link=False)):
            original(source, dst, **keywords)
        elif source is src:  # A hard link would let later writes through to the real file.
            self.overlay.show(os.path.realpath(src), target)
        else:
            self.overlay.remove(target)
            original(source, self.overlay.place_for(target), **keywords)

    def _link_symbolically(
        self, original: Original, src: Any, dst: Any, *others: object, **keywords: object
    ) -> None:
        if target := self.shared_path(dst, follows_link=False):
            self.overlay.remove(target)
            dst = self.overlay.place_for(target)
        original(src, dst, *others, **keywords)

    def _truncate(self, original: Original, path: Any, length: int) -> None:
        shared = self.shared_path(path)
        original(self.overlay.file_to_update(shared) if shared else path, length)

    def _set_attributes(
        self, original: Original, path: Any, *others: object, **keywords: object
    ) -> None:
        shared = self.shared_path(path, keywords.get("follow_symlinks") is not False)
        if not shared:
            original(path, *others, **keywords)
        elif self.overlay.is_private(shared):
            original(self.overlay.locate(shared), *others, **keywords)
        else:  # `Path.touch` creates the file if this call fails.
            os.lstat(self.overlay.locate(shared))


class _Entry:
    """Stands in for an `os.DirEntry`, which cannot be made for a private file's public path."""

    def __init__(self, folder: str, name: str) -> None:
        self.name = name
        self.path = os.path.join(folder, name)

    def __fspath__(self) -> str:
        return self.path

    def is_symlink(self) -> bool:
        return os.path.islink(self.path)

    def is_junction(self) -> bool:
        return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self.path) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self.path) and (follow_symlinks or not self.is_symlink())

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return os.lstat(self.path).st_ino


class _Scan:
    """Stands in for the iterator of `os.scandir`."""

    def __init__(self, entries: Iterable[_Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> _Scan:
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> _Scan:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass
