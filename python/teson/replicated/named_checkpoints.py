"""Checkpoints that keep a name, and the ways back to one.

`RUN/saved/NAME` holds hard links to the files of one of the job's checkpoints. A run that begins
with such a checkpoint has no journal yet, and so continues with that checkpoint's next call.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from teson.actor import Actor
from teson.actor.actor_mesh import ActorMesh

from .job_client import Checkpoint, checkpoints_in
from .journal import sync_folder
from .settings import Settings

ENDPOINT = "_save_checkpoint"  # Every replicated actor has it.
_NAME = re.compile(r"\w[\w.+=-]{0,99}", re.ASCII)
ORIGIN_FILE = "origin"  # in the journal's folder: the checkpoint with which the journal begins


def save_checkpoint(learner: Actor, name: str) -> Path:
    """Saves a replicated actor as it is after all earlier calls, and keeps that checkpoint.

    Later calls wait until the checkpoint is written. An earlier one of the same name is replaced.

    Args:
        learner: A replicated actor.
        name: Letters, digits, and `_ . + = -`.
    Returns:
        The folder `RUN_DIR/saved/NAME`, for `start_from`, `teson.load` and `teson export`.
    Raises:
        ActorError: The checkpoint could not be written. The actor goes on.
    """
    if not isinstance(learner, ActorMesh) or ENDPOINT not in learner._endpoints:
        raise TypeError(f"save_checkpoint: expected a replicated actor, found {learner!r}")
    return Path(getattr(learner, ENDPOINT).call_one(_checked(name)).get())


def rewind(run_dir: str | os.PathLike[str], name: str) -> None:
    """Takes a stopped replicated actor back to a checkpoint of `save_checkpoint`.

    The later checkpoints and the journal move to `RUN_DIR/before-rewind-N`. The next
    `spawn_replicated` with this `run_dir` continues from the named checkpoint.

    Raises:
        ValueError: The run has no such checkpoint, or keeps its checkpoints in another folder.
        RuntimeError: The actor is running, or its job is still saving.
    """
    run = Path(run_dir)
    checkpoint = find(run / "saved" / _checked(name))
    if not (run / "checkpoints").is_dir():
        raise ValueError(f"'{run}' has no folder `checkpoints`; use start_from and a new run_dir")
    with _while_stopped(run / "journal"):
        names = (run / f"before-rewind-{number}" for number in itertools.count(1))
        aside = next(each for each in names if not each.exists())
        (aside / "checkpoints").mkdir(parents=True)
        if (run / "logged").exists():
            shutil.copytree(run / "logged", aside / "logged")
        # Until the journal has moved, a crash leaves a run that replays it, or says that it cannot.
        link(checkpoint, aside / "named")
        for each in checkpoints_in(run / "checkpoints"):
            each.path.rename(aside / "checkpoints" / each.path.name)
        (aside / "named" / checkpoint.path.name).rename(run / "checkpoints" / checkpoint.path.name)
        (aside / "named").rmdir()
        sync_folder(run / "checkpoints")
        (run / "journal").rename(aside / "journal")
        _record_rewind(run / "events.jsonl", checkpoint.step, name)
    _note_origin(run, checkpoint.path.absolute())


def start_options(settings: Settings) -> list[str]:
    """Returns the options with which a job that has not begun gets its first checkpoint.

    Call this with the journal locked."""
    if not settings.start_from or checkpoints_in(settings.checkpoints):
        return []
    _note_origin(Path(settings.run_dir), settings.start_from)
    return [f"--start-from={settings.start_from}"]


def keep(checkpoint: Checkpoint, run_dir: str, name: str) -> Path:
    """Raises OSError, as when the job has removed the checkpoint meanwhile."""
    folder = Path(run_dir, "saved", _checked(name))
    earlier = [each for each in checkpoints_in(folder) if each[:2] != checkpoint[:2]]
    if not (folder / checkpoint.path.name).exists():
        link(checkpoint, folder)
    for each in earlier:
        shutil.rmtree(each.path.rename(folder / f".removing-{each.path.name}"))
    return folder


def find(path: Path) -> Checkpoint:
    """Returns the checkpoint in the folder of a name."""
    if found := checkpoints_in(path):
        return found[-1]
    names = sorted(each.name for each in path.parent.glob("*") if checkpoints_in(each))
    others = f"; '{path.parent}' has {', '.join(names)}" if names else ""
    raise ValueError(f"expected a checkpoint in '{path}', found none{others}")


def link(checkpoint: Checkpoint, folder: Path) -> None:
    """Adds the checkpoint to `folder`, whole or not at all. No job changes a checkpoint's files."""
    partial = folder / f".linking-{checkpoint.path.name}"
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(mode=0o700, parents=True)
    for file in checkpoint.path.iterdir():
        try:
            os.link(file, partial / file.name)
        except OSError:  # as on another file system
            with Path(shutil.copy(file, partial)).open("rb") as copy:
                os.fsync(copy.fileno())
    checkpoint.path.stat()  # The job renames a checkpoint before it removes any file.
    sync_folder(partial)
    partial.rename(folder / checkpoint.path.name)
    sync_folder(folder)


def _record_rewind(events: Path, step: int, name: str) -> None:
    """Adds the event by which the report marks a rewind, unless a crash has torn the last line."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    event = {"kind": "rewound", "time": now, "monotonic_ns": time.monotonic_ns(), "step": step}
    if events.exists() and events.read_bytes().endswith(b"\n"):
        with events.open("a") as file:
            file.write(json.dumps(event | {"cause": f"the checkpoint '{name}'"}) + "\n")


def _note_origin(run: Path, checkpoint: Path | str) -> None:
    (run / "journal").mkdir(mode=0o700, exist_ok=True)
    (run / "journal" / ORIGIN_FILE).write_text(f"{checkpoint}\n")


def _checked(name: str) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(f"expected a checkpoint's name such as 'before-kl', found {name!r}")
    return name


@contextlib.contextmanager
def _while_stopped(journal: Path) -> Iterator[None]:
    journal.mkdir(mode=0o700, exist_ok=True)
    with (journal / "lock").open("ab") as front, (journal / "job_lock").open("ab") as job:
        try:
            for lock in front, job:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RuntimeError(
                f"a replicated actor is using '{journal.parent}'; wait for its stop() first"
            ) from None
        yield
