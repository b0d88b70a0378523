"""Gives all workers the same `output_dir`, even if the script puts a timestamp in the name."""

from __future__ import annotations

import os
import pathlib
import re
import secrets
import shutil
from contextlib import suppress
from typing import Any

from teson.launch import Refusal
from teson.launch.main_process.turns import key_of
from teson.launch.runtime import notes, process


def _is_temporary(args: Any) -> bool:
    """Each worker keeps its own temporary folder."""
    return bool(re.search(r"/tmp\w{8}\b", os.fspath(args.output_dir).replace(os.getcwd(), "")))


def agree_on_output_dir(args: Any) -> None:
    """Points `args.output_dir` at the folder that this session's first worker has named."""
    process.worker().end_listeners.add(_remove_links)
    key = key_of("output_dir")
    if not _is_temporary(args):
        _redirect(args, notes.agree(key, lambda: os.fspath(args.output_dir), per_session=True))


def follow_output_dir(args: Any, folder: str) -> None:
    """Adopts the running leader's `folder`, if it exists.

    Hosts that share `output_dir`, but not the run's folder, need this function."""
    if os.path.isdir(folder) and not _is_temporary(args):
        _redirect(args, folder)


def refuse_shared_output_dir(args: Any, origins: str) -> None:
    """A branch would replace its origin's models, and rotate that run's checkpoints away."""
    if os.path.realpath(args.output_dir) == os.path.realpath(origins):
        raise Refusal(
            f"this branch has the output_dir of the run that it starts from, '{args.output_dir}'; "
            "give it another one"
        )


def _redirect(args: Any, folder: str) -> None:
    """Sets `args.output_dir` to `folder`.

    The script may still use its own name for the folder, so that name is a symlink until the run
    ends."""
    own = pathlib.Path(args.output_dir).absolute()
    worker = process.worker()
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
                return  # The folder has files from before this worker started.
            shutil.move(own, aside / "files")
        (aside / "link").symlink_to(own)
        own.symlink_to(os.path.abspath(folder))


def _links() -> pathlib.Path:
    """Returns the folder that records the links which `_redirect` has made."""
    return notes.path_of("links", per_session=False).with_name("output_dirs")


def _remove_links() -> None:
    for record in _links().glob("*/link"):
        if record.readlink().is_symlink():
            record.readlink().unlink(missing_ok=True)
