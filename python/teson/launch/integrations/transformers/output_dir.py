"""Gives all workers one `output_dir`, also if the script names it after the time."""

from __future__ import annotations

import os
import pathlib
import re
import secrets
import shutil
from contextlib import suppress
from typing import Any

from teson.launch.main_process.turns import key_of
from teson.launch.runtime import notes, process


def _pattern(folder: str) -> str:
    return re.sub(r"[0-9a-f]{6,}|[0-9a-f]*\d[0-9a-f]*", "", folder)


def agree_on_output_dir(args: Any) -> None:
    """The run keeps its first folder. A later session may name one that differs in more than its
    numbers, and a temporary folder stays the worker's own."""
    process.worker().end_listeners.add(_remove_links)
    own = os.fspath(args.output_dir)
    key = key_of("output_dir")
    if not re.search(r"/tmp\w{8}\b", own.replace(os.getcwd(), "")):
        first = notes.agree((key, _pattern(own)), lambda: own)
        _redirect(args, notes.agree(key, lambda: first, per_session=True))


def follow_output_dir(args: Any, folder: str) -> None:
    """For hosts that share `output_dir`, but not the run's folder."""
    if _pattern(folder) == _pattern(os.fspath(args.output_dir)) and os.path.isdir(folder):
        _redirect(args, folder)


def _redirect(args: Any, folder: str) -> None:
    """The script still has its own name for the folder, which becomes a link until the run ends."""
    own = pathlib.Path(args.output_dir).absolute()
    worker = process.current
    assert worker is not None
    if own == pathlib.Path(folder).absolute() or worker.replayed_step:
        return
    with worker.output.aside():
        print(f"teson: the run's output_dir stays '{folder}', and does not become '{own}'")
    args.output_dir = folder
    os.makedirs(folder, exist_ok=True)
    aside = _links() / secrets.token_hex(4)
    with suppress(OSError):  # Another worker with the same name has been faster.
        aside.mkdir(parents=True)
        if own.is_dir() and not own.is_symlink():
            if any(each.stat().st_mtime < worker.started for each in (own, *own.rglob("*"))):
                return  # It is not the script's work of just now.
            shutil.move(own, aside / "files")
        (aside / "link").symlink_to(own)
        own.symlink_to(os.path.abspath(folder))


def _links() -> pathlib.Path:
    return notes.path_of("links", per_session=False).with_name("output_dirs")


def _remove_links() -> None:
    for record in _links().glob("*/link"):
        if record.readlink().is_symlink():
            record.readlink().unlink(missing_ok=True)
