"""Lets only the first run of a line change an SQLite database, which native code writes."""

from __future__ import annotations

import os
import sqlite3
from typing import Any

from teson.common.file_events import Change, FileEvent, announce
from teson.launch.compat import SQLITE, Original
from teson.launch.files import private_copies
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared
from teson.launch.runtime.call_site import is_scripts_call


class _Connection(sqlite3.Connection):
    """A connection that rolls back where the script's code is only repeated.

    It gets no private file, since it may outlive its block, and this worker may come to lead."""

    path = ""

    def _is_repeating(self) -> bool:
        return is_spared(self.path) or bool(writer.current and writer.current.diverts(self.path))

    def commit(self) -> None:
        if self._is_repeating():
            self.rollback()
        super().commit()

    def __exit__(self, *error: Any) -> Any:
        if self._is_repeating():
            self.rollback()
        return super().__exit__(*error)


def adapt() -> None:
    @SQLITE.wrap("sqlite3:connect")
    def connect(original: Original, database: Any, *others: object, **options: object) -> object:
        is_file = database not in ("", ":memory:") and not options.get("uri")
        if not is_file or others[3:] or "factory" in options or not is_scripts_call():
            return original(database, *others, **options)
        path = os.path.realpath(os.fsdecode(database))
        if private_copies.is_kept_for_good(path):
            return original(private_copies.make_full(path), *others, **options)
        if not is_spared(path):
            announce(FileEvent(Change.UPDATE, path))
        connection = original(database, *others, **options, factory=_Connection)
        connection.path = path
        return connection
