"""Checkpoints that keep a name, and the ways back to one.

`RUN/saved/NAME` holds hard links to the files of one of the job's checkpoints. A run that begins
with such a checkpoint has no journal yet, and so continues with that checkpoint's next call.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from teson.actor import Actor, native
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
        _link(checkpoint, aside / "named")
        for each in checkpoints_in(run / "checkpoints"):
            each.path.rename(aside / "checkpoints" / each.path.name)
        (aside / "named" / checkpoint.path.name).rename(run / "checkpoints" / checkpoint.path.name)
        (aside / "named").rmdir()
        sync_folder(run / "checkpoints")
        (run / "journal").rename(aside / "journal")
        changes = f"the checkpoint '{name}'"
        native.control("record_rewind", run=str(run), step=checkpoint.step, changes=changes)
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
    _link(checkpoint, folder)
    return folder


def find(path: Path) -> Checkpoint:
    """Returns the checkpoint in the folder of a name."""
    if found := checkpoints_in(path):
        return found[-1]
    names = sorted(each.name for each in path.parent.glob("*") if checkpoints_in(each))
    others = f"; '{path.parent}' has {', '.join(names)}" if names else ""
    raise ValueError(f"expected a checkpoint in '{path}', found none{others}")


def _link(checkpoint: Checkpoint, folder: Path) -> None:
    """Makes it the one checkpoint in `folder`, whole or not at all, as `teson save` does."""
    try:
        native.control("keep_checkpoint", checkpoint=str(checkpoint.path), folder=str(folder))
    except RuntimeError as error:
        raise OSError(str(error)) from None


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
