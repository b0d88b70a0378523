"""Writes a library's files, such as a Trainer's checkpoints, atomically and on one worker."""

from __future__ import annotations

import os
import pathlib
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from teson.launch import FilePath, current
from teson.launch.runtime.journals.recording import STAGING
from teson.launch.state.values import is_data

_TRAINED = re.compile(r"(model|optimizer|scheduler|scaler)[-.]|adapter_")
_WEIGHTS = re.compile(r"model(-\d{5}-of-\d{5})?\.safetensors(\.index\.json)?")


def on_leader(function: Callable[[], Any]) -> Any:
    """Calls `function` on the leader, and returns its value on all workers, like Job.once.

    A value that is not data becomes None. `teson replay` skips the call."""

    def call() -> Any:
        value = None if runner.workers.replayed_step else function()
        own.append(value)
        if isinstance(value, str):
            return str(value)
        return value if is_data(value) else None

    runner = current.runner()
    own: list[Any] = []
    if runner.defers_to_leader:
        return None
    value = runner.once(call)
    # The leader keeps its subclass of str, such as the Hub's CommitInfo.
    return own[-1] if own and isinstance(value, str) else value


@contextmanager
def linked_into(staging: str, folder: str) -> Iterator[None]:
    """Links the JSON files of `folder` into `staging`, for the length of a block.

    Some trainers copy or move such files from a checkpoint's parent into the checkpoint."""
    links = {}
    for file in pathlib.Path(folder).glob("*.json*"):
        with suppress(OSError):
            link = pathlib.Path(staging, file.name)
            os.link(file, link)
            links[link] = file
    yield
    for link, file in links.items():
        if link.exists():
            link.unlink()
        else:  # The trainer has moved the link.
            file.unlink()


def write_atomically(folder: FilePath, write: Callable[[str], object]) -> object:
    """Lets `write` fill a staging folder, and renames each of the folder's entries into `folder`.

    Returns the value of `write`. A list of paths is rewritten to name the final files."""
    target = pathlib.Path(folder)
    if STAGING in target.parts:  # An enclosing call will rename the files.
        return write(str(folder))
    staging = target / STAGING
    shutil.rmtree(staging, ignore_errors=True)  # A leader may have died while writing here.
    staging.mkdir(parents=True)
    written = write(str(staging))
    entries = list(staging.iterdir())

    # `from_pretrained` could prefer an earlier model's weights that were split into other files.
    if any(_WEIGHTS.fullmatch(entry.name) for entry in entries):
        for old in target.iterdir():
            if _WEIGHTS.fullmatch(old.name) and not (staging / old.name).exists():
                old.unlink()

    for entry in entries:
        final = target / entry.name
        if entry.is_dir() and final.exists():
            for old in final.iterdir():  # A subclass may have written there first.
                if not _TRAINED.match(old.name) and not (entry / old.name).exists():
                    old.rename(entry / old.name)
            # A rename cannot replace a folder that has files.
            final.rename(staging / f"{entry.name}.old")
        entry.replace(final)
    shutil.rmtree(staging)

    if isinstance(written, (list, tuple)):  # A tokenizer returns the paths of its files.
        return type(written)(str(path).replace(f"{os.sep}{STAGING}", "") for path in written)
    return written
