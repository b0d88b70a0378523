"""Writes a library's files once, and whole."""

from __future__ import annotations

import os
import pathlib
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Callable

from teson.launch import current
from teson.launch.state.values import is_data

_STAGING = ".teson-partial"
_TRAINED = re.compile(r"(model|optimizer|scheduler|scaler)[-.]|adapter_")
_WEIGHTS = re.compile(r"model(-\d{5}-of-\d{5})?\.safetensors(\.index\.json)?")


def on_leader(function: Callable[[], Any]) -> Any:
    """Works like Job.once, but returns None in place of a value that is not data. A replay writes
    nothing."""

    def call() -> Any:
        value = None if runner.workers.replayed_step else function()
        own.append(value)
        return str(value) if isinstance(value, str) else value if is_data(value) else None

    runner = current.runner()
    own: list[Any] = []
    if runner.defers_to_leader:
        return None
    value = runner.once(call)
    return own[-1] if own and isinstance(value, str) else value  # such as the Hub's CommitInfo


@contextmanager
def linked_into(staging: str, folder: str) -> Iterator[None]:
    """Shows a folder's records in its staging folder, for trainers that copy or move them from a
    checkpoint's parent into the checkpoint."""
    links = {}
    for file in pathlib.Path(folder).glob("*.json*"):
        with suppress(OSError):
            os.link(file, link := pathlib.Path(staging, file.name))
            links[link] = file
    yield
    for link, file in links.items():
        (link if link.exists() else file).unlink()


def write_atomically(folder: str | os.PathLike[str], write: Callable[[str], Any]) -> Any:
    """Lets `write` fill a staging folder, and renames each of its entries into `folder`."""
    target = pathlib.Path(folder)
    if _STAGING in target.parts:
        return write(str(folder))
    staging = target / _STAGING
    shutil.rmtree(staging, ignore_errors=True)  # A leader has died here.
    staging.mkdir(parents=True)
    written = write(str(staging))
    entries = list(staging.iterdir())
    # from_pretrained would prefer the weights of an earlier model that was sharded otherwise.
    if any(_WEIGHTS.fullmatch(entry.name) for entry in entries):
        for old in target.iterdir():
            if _WEIGHTS.fullmatch(old.name) and not (staging / old.name).exists():
                old.unlink()
    for entry in entries:
        if entry.is_dir() and (target / entry.name).exists():
            for old in (target / entry.name).iterdir():  # A subclass may have written there first.
                if not _TRAINED.match(old.name) and not (entry / old.name).exists():
                    old.rename(entry / old.name)
            (target / entry.name).rename(staging / f"{entry.name}.old")
        entry.replace(target / entry.name)
    shutil.rmtree(staging)
    if isinstance(written, (list, tuple)):  # the names of the files
        return type(written)(str(path).replace(f"{os.sep}{_STAGING}", "") for path in written)
    return written
