"""Lets the kernel deny changes of files, through Landlock, which needs no privileges.

It binds native code and child processes too. Tesón uses it from Linux 5.19, which can tell
truncating from writing since 6.2. See https://docs.kernel.org/userspace-api/landlock.html.
"""

from __future__ import annotations

import ctypes
import enum
import functools
import os
import struct
from collections.abc import Iterable
from contextlib import suppress

# These system calls have the same numbers on x86-64 and aarch64.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_GET_VERSION = 1
_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_libc = ctypes.CDLL(None, use_errno=True)


class Access(enum.IntFlag):
    NOTHING = 0
    WRITE_FILE = 1 << 1
    REMOVE_FOLDER = 1 << 4
    REMOVE_FILE = 1 << 5
    MAKE_FOLDER = 1 << 7
    MAKE_FILE = 1 << 8
    MAKE_LINK = 1 << 12
    MOVE = 1 << 13  # between folders
    TRUNCATE = 1 << 14  # since version 3
    ADD = WRITE_FILE | MAKE_FOLDER | MAKE_FILE | MAKE_LINK | MOVE
    ALL = ADD | REMOVE_FOLDER | REMOVE_FILE | TRUNCATE


@functools.cache
def version() -> int:
    """Returns 0 if the kernel lacks Landlock, a container hides it, or it has version 1.

    That version denies every rename between folders, with which Triton fills its cache."""
    found = int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _GET_VERSION))
    return found if found >= 2 else 0


class Ruleset:
    """Allows any change at and below the `writable` paths, and `elsewhere` only those given."""

    def __init__(self, writable: Iterable[str], elsewhere: Access) -> None:
        self._known = int(Access.ALL)
        if version() < 3:  # Whoever may write may then truncate.
            self._known &= ~Access.TRUNCATE.value
            elsewhere &= Access.MAKE_FOLDER
        handled = struct.pack("=Q", self._known)
        self._descriptor = _call(_CREATE_RULESET, handled, ctypes.c_size_t(len(handled)), 0)
        if elsewhere:
            self._allow("/", elsewhere)
        for path in writable:
            with suppress(OSError):  # The path may not exist.
                is_folder = os.path.isdir(path)
                self._allow(path, Access.ALL if is_folder else Access.WRITE_FILE | Access.TRUNCATE)

    def _allow(self, path: str, access: Access) -> None:
        descriptor = os.open(path, os.O_PATH)
        try:
            rule = struct.pack("=Qi", access & self._known, descriptor)
            _call(_ADD_RULE, self._descriptor, _PATH_BENEATH, rule, 0)
        finally:
            os.close(descriptor)

    def enforce(self) -> None:
        """Binds this thread for good, with the threads and processes that it starts later."""
        _libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _call(_RESTRICT_SELF, self._descriptor, 0)

    def close(self) -> None:
        os.close(self._descriptor)


def _call(number: int, *arguments: object) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
