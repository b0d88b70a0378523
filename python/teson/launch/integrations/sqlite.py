"""Lets only the first run of a line change an SQLite database, which native code writes."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from functools import partialmethod
from typing import Any

from teson.common.file_events import Change, FileEvent, announce
from teson.common.journal import connections
from teson.common.own_code import is_scripts_call
from teson.launch.compat import SQLITE, Original
from teson.launch.files import private_copies
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared


class _Cursor(connections.Cursor):
    owner: _Connection

    def run(self, method: str, may_write: bool, *arguments: object) -> Any:
        private = self.owner.private(may_write)
        if self.connection is not (private or self.owner):
            settings = self.row_factory, self.arraysize
            sqlite3.Cursor.__init__(self, private or self.owner)
            self.row_factory, self.arraysize = settings
        if not private:
            return super().run(method, may_write, *arguments)
        try:
            return super().run(method, False, *arguments)
        except sqlite3.DatabaseError as error:
            is_done = isinstance(error, sqlite3.IntegrityError) or "already exists" in str(error)
            if not (is_done and self.owner.has_copied_results):
                raise
        return self


class _Connection(connections.Connection):
    """Where the script's code is only repeated, the first write moves it to a private copy.

    The script still holds the real connection, since it may outlive its block, and this worker may
    come to lead."""

    cursor_type = _Cursor
    is_detail = False  # A restart must learn to spare the file.

    def __init__(self, database: Any, *others: Any, **options: Any) -> None:
        super().__init__(database, *others, **options)
        self.has_copied_results = False  # whether the copy has what the repeated code is to add
        self._private: sqlite3.Connection | None = None
        self._definitions: list[Callable[[object], object]] = []

    def private(self, may_write: bool) -> sqlite3.Connection | None:
        own = writer.current if writer.current and writer.current.diverts(self.path) else None
        if not (own or is_spared(self.path)):
            self._drop_private()
        elif not self._private and (may_write or (own and own.has_private(self.path))):
            file = own.private_database(self.path) if own else None
            self.has_copied_results = not file
            # SQLite deletes a database without a name when it is closed.
            self._private = sqlite3.Connection(file or "", check_same_thread=False)
            if not file:
                self.backup(self._private)
            self._private.isolation_level = self.isolation_level
            if hasattr(self, "autocommit"):  # since Python 3.12
                self._private.autocommit = self.autocommit
            for define in self._definitions:
                define(self._private)
        return self._private

    def _drop_private(self) -> None:
        if self._private:
            self._private.commit()
            self._private.close()
            self._private = None

    def flush(self, commits: bool) -> None:
        self._drop_private()
        super().flush(commits)

    def _on_both(self, method: str, /, *arguments: object) -> Any:
        if self._private:
            getattr(self._private, method)(*arguments)
        return getattr(super(), method)(*arguments)

    def _define(self, method: str, /, *arguments: object, **options: object) -> None:
        self._definitions.append(lambda each: getattr(each, method)(*arguments, **options))
        for each in filter(None, (super(), self._private)):
            self._definitions[-1](each)

    def close(self) -> None:
        if self._private:
            self._private.rollback()
        self._drop_private()
        super().close()

    commit = partialmethod(_on_both, "commit")
    rollback = partialmethod(_on_both, "rollback")
    __exit__ = partialmethod(_on_both, "__exit__")
    create_function = partialmethod(_define, "create_function")
    create_aggregate = partialmethod(_define, "create_aggregate")
    create_collation = partialmethod(_define, "create_collation")


def adapt() -> None:
    @SQLITE.wrap("sqlite3:connect")
    def connect(original: Original, database: Any, *others: object, **options: object) -> object:
        path = connections.path_of(database, others, options)
        if not path or not is_scripts_call():
            return original(database, *others, **options)
        if private_copies.is_kept_for_good(path):
            return original(private_copies.make_full(path), *others, **options)
        if not os.path.exists(path):
            announce(FileEvent(Change.UPDATE, path))
        return original(database, *others, **options, factory=_Connection)
