"""Gives pyarrow's Parquet writer a follower's private file (see files/one_writer).

pandas 2 opens the file in Python, and then passes only its name to pyarrow. So the write would not
even be noticed as a native one.
"""

from __future__ import annotations

import os

from teson.common.file_events import Change, FileEvent, announce
from teson.launch.compat import PYARROW, Original
from teson.launch.files.one_writer import writer


def adapt() -> None:
    @PYARROW.wrap("pyarrow.parquet:ParquetWriter.__init__")
    def initialize(
        original: Original, instance: object, where: object, *others: object, **keywords: object
    ) -> None:
        is_local = "://" not in str(where) and not keywords.get("filesystem") and len(others) < 2
        if is_local and isinstance(where, (str, os.PathLike)):
            if writer.current and writer.current.diverts(where):
                where = writer.current.private_file(where)
            else:
                announce(FileEvent(Change.WRITE, os.path.realpath(where)))
        original(instance, where, *others, **keywords)
