"""Keeps a replayed call from appending the same lines to a file again."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from typing import Any

from teson.launch.compat import Original
from teson.launch.files.interception import intercepting, paths_in


class ReplayedAppends:
    """A file that the replay rewrites, creates, moves or removes is built again, line by line."""

    def __init__(self) -> None:
        self._rebuilt: set[str] = set()

    def dropping(self) -> AbstractContextManager[None]:
        """Surrounds a replayed call."""
        return intercepting(self._open, self._change)

    def _open(
        self, original: Original, file: Any, mode: str = "r", *others: object, **keywords: object
    ) -> object:
        if not isinstance(file, int) and set(mode) & set("wax+"):
            path = os.path.realpath(os.fsdecode(file))
            only_appends = "a" in mode and "+" not in mode
            if only_appends and path not in self._rebuilt and os.path.isfile(path):
                keywords["opener"] = _open_scratch
            else:
                self._rebuilt.add(path)
        return original(file, mode, *others, **keywords)

    def _change(self, original: Original, *arguments: Any, **keywords: object) -> object:
        paths = (x for x in paths_in(arguments, keywords) if isinstance(x, (str, os.PathLike)))
        self._rebuilt.update(os.path.realpath(each) for each in paths)
        return original(*arguments, **keywords)


def _open_scratch(path: str, _: int) -> int:
    """The file is as long as the real one, since a CSV writer may add a header to an empty one."""
    descriptor = os.memfd_create("replayed")
    os.ftruncate(descriptor, os.path.getsize(path))
    return descriptor
