"""Gives a native writer of torch or pyarrow a private file in code that runs again (see files/).

pandas 2 opens a Parquet file in Python, and then passes only its name to pyarrow. So the write
would not even be noticed as a native one.
"""

from __future__ import annotations

import inspect
import os

from teson.common.file_events import Change, FileEvent, announce
from teson.launch import FilePath
from teson.launch.compat import Dependency, Original
from teson.launch.files import private_copies
from teson.launch.files.native_writes import write_natively
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared


def adapt(library: Dependency, module: str) -> None:
    """Wraps the writers of one module. Some releases lack some of them."""
    for owner, name in library.names.items():
        if owner.partition(":")[0] == module and library._replace(names={owner: name}).is_met():
            path = f"{owner}{'.' if ':' in owner else ':'}{name.removesuffix('=')}"
            library.wrap(path)(_write)


def _write(original: Original, /, *arguments: object, **keywords: object) -> None:
    call = inspect.signature(original).bind(*arguments, **keywords)
    parameter = list(call.arguments)[1]
    file = call.arguments[parameter]

    def write(file: object) -> None:
        call.arguments[parameter] = file
        original(*call.args, **call.kwargs)

    is_remote = "://" in str(file) or call.arguments.get("filesystem")
    if is_remote or not isinstance(file, (str, os.PathLike)):
        write(file)
    elif original.__name__ == "__init__":  # The object writes later.
        write(_file_to_write(file))
    else:
        write_natively(file, write, size=lambda: 0)


def _file_to_write(file: FilePath) -> FilePath:
    if writer.current and writer.current.diverts(file):
        return writer.current.private_file(file)
    if is_spared(file):
        return private_copies.make(file) or os.devnull
    announce(FileEvent(Change.WRITE, os.path.realpath(file)))
    return file
