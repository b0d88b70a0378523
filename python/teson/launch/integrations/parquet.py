"""Gives pyarrow's Parquet writer a private file in code that runs again (see files/).

pandas 2 opens the file in Python, and then passes only its name to pyarrow. So the write would not
even be noticed as a native one.
"""

from __future__ import annotations

import os

from teson.common.file_events import Change, FileEvent, announce
from teson.launch.compat import PYARROW, Original
from teson.launch.files import private_copies
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared


def adapt() -> None:
    @PYARROW.wrap("pyarrow.parquet:ParquetWriter.__init__")
    def initialize(
        original: Original, instance: object, where: object, *others: object, **keywords: object
    ) -> None:
        is_local = "://" not in str(where) and not keywords.get("filesystem") and len(others) < 2
        if is_local and isinstance(where, (str, os.PathLike)):
            if writer.current and writer.current.diverts(where):
                where = writer.current.private_file(where)
            elif is_spared(where):
                where = private_copies.make(where) or os.devnull
            else:
                announce(FileEvent(Change.WRITE, os.path.realpath(where)))
        original(instance, where, *others, **keywords)
