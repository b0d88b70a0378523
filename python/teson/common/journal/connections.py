"""An SQLite connection that announces its changes. Import it only after the script's sqlite3."""

from __future__ import annotations

import os
import re
import sqlite3
import urllib.parse
from contextlib import suppress
from typing import Any

from teson.common.file_events import Change, FileEvent, announce

from . import databases, open_files

_READS = re.compile(
    r"\s*(select|pragma|with(?!.*\b(insert|update|delete|replace)\b))\b", re.I | re.S
)
_ROLLS_BACK = re.compile(r"\s*rollback(\s+transaction)?[\s;]*$", re.I)
_DELETES = re.compile(r"\b(drop|delete)\b", re.I)


def path_of(database: Any, others: tuple[object, ...], options: dict[str, object]) -> str | None:
    """Takes the arguments of `sqlite3.connect`. Returns None unless a Connection can serve them."""
    name = os.fsdecode(database)
    if options.get("uri") and name.startswith("file:"):
        parts = urllib.parse.urlsplit(name)
        if not {"mode=ro", "mode=memory"}.isdisjoint(parts.query.split("&")):
            return None
        name = urllib.parse.unquote(parts.path)
    if name in ("", ":memory:") or others[3:] or "factory" in options:
        return None
    return os.path.realpath(name)


class Cursor(sqlite3.Cursor):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.owner = connection

    def execute(self, sql: str, /, *values: Any) -> Any:
        return self.run("execute", not _READS.match(sql), sql, *values)

    def executemany(self, sql: str, rows: Any, /) -> Any:
        return self.run("executemany", True, sql, rows)

    def executescript(self, sql: str, /) -> Any:
        return self.run("executescript", True, sql)

    def run(self, method: str, may_write: bool, *arguments: Any) -> Any:
        self.owner.before_statement(rolls_back=bool(_ROLLS_BACK.match(arguments[0])))
        if may_write:
            self.owner.announce()
            if _DELETES.search(arguments[0]):
                databases.emptied.add(self.owner.path)
        return getattr(super(), method)(*arguments)


class Connection(sqlite3.Connection):
    cursor_type = Cursor
    is_detail = True

    def __init__(self, database: Any, *others: Any, **options: Any) -> None:
        super().__init__(database, *others, **options)
        self.path = str(path_of(database, (), {"uri": options.get("uri")}))
        self._has_written = False  # since the last flush
        self._may_have_rows = False  # that are not committed
        self._is_partly_committed = False  # whether `flush` has cut the script's transaction
        databases.connected.add(self.path)
        open_files.connections.add(self)

    def cursor(self, factory: Any = None) -> Any:
        factory = factory or self.cursor_type
        return super().cursor(factory)

    def execute(self, /, *arguments: Any) -> Any:
        return self.cursor().execute(*arguments)

    def executemany(self, /, *arguments: Any) -> Any:
        return self.cursor().executemany(*arguments)

    def executescript(self, /, *arguments: Any) -> Any:
        return self.cursor().executescript(*arguments)

    def announce(self) -> None:
        if not self._has_written:
            announce(FileEvent(Change.UPDATE, self.path, is_detail=self.is_detail))
        self._has_written = self._may_have_rows = True

    def commit(self) -> None:
        if self.in_transaction and self._may_have_rows:
            self.announce()
        super().commit()
        self._is_partly_committed = False

    def rollback(self) -> None:
        self.before_statement(rolls_back=True)
        super().rollback()

    def before_statement(self, rolls_back: bool) -> None:
        self._is_partly_committed &= self.in_transaction
        if rolls_back and self._is_partly_committed:
            raise RuntimeError(
                f"the transaction in '{self.path}' cannot be rolled back, since Tesón has "
                "committed its rows of earlier steps. Commit or roll back within each step"
            )

    def flush(self, commits: bool) -> None:
        """Commits the rows so far, which a death would lose. The script's transaction goes on."""
        self._has_written = False
        with suppress(sqlite3.Error):  # It is closed, or belongs to another thread.
            if commits and self.in_transaction and self._may_have_rows:
                super().execute("commit")
                super().execute("begin")
                self._is_partly_committed = True
                self._may_have_rows = False
