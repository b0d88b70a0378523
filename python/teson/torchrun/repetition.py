"""A rank's evidence on whether a repeated command is the same work as before.

node/inputs.py compares files and variables before the ranks start. This module compares a
framework's settings before the framework gets a checkpoint. The remaining rules are in
teson/torchrun/repetition.h.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from teson.common import file_events
from teson.common.audit_events import on_audit_event
from teson.torchrun import messages
from teson.torchrun.link import Link
from teson.torchrun.sampling import short_digest

_FILES_MAX = 4096  # the limit for files that are read, and again for files that are changed
_FILES_OF_PACKAGE_MAX = 256  # the limit for each installed package, apart from that one
INSTALLED = re.compile(r"(.*?/(?:site|dist)-packages)/([^/]*)")  # the folder and the package
_IMPORTERS = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil")
_OUTPUT = "the output folder"
_CHECKPOINT = "the checkpoint that the script names"
_WEIGHTS = "the initial weights"


class FileAccesses:
    """Tells the node which of the user's files and folders this process reads or changes."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._told: dict[bool, set[str]] = {False: set(), True: set()}  # by `is_changed`
        folders = ["/proc", "/sys", "/dev", "/etc", os.path.expanduser("~/.cache")]
        folders += [os.path.dirname(os.__file__), os.path.dirname(link.job.kept)]
        self._ours = str(Path(__file__).parents[1])
        folders.append(self._ours)
        self._installed: dict[str, set[tuple[str, bool]]] = {}  # what was told of each package
        self._releases: set[str] = set()
        self._not_the_users = tuple(f"{each}/" for each in folders)
        for event in ("open", "os.listdir", "os.scandir"):
            on_audit_event(event, partial(self._audit, event))
        file_events.listen(self._on_change)

    def _on_change(self, event: file_events.FileEvent) -> None:
        if event.change != file_events.Change.MAKE_FOLDER:
            self._tell(event.path, is_changed=True)

    def _audit(self, event: str, *arguments: Any) -> None:
        with contextlib.suppress(Exception):  # The argument is no path, or Python is shutting down.
            path = os.fsdecode(arguments[0])
            if event == "open":
                # Python opens a module's bytecode in place of its source.
                path = re.sub(r"__pycache__/([^/.]+)[^/]*\.pyc$", r"\1.py", path)
                is_input = not arguments[2] & (os.O_WRONLY | os.O_RDWR)
            else:  # Imports list the script's own folder, where a batch job's log may appear.
                is_input = not sys._getframe(1).f_globals["__name__"].startswith(_IMPORTERS)
            if is_input and not file_events.is_muted():
                self._tell(os.path.abspath(path), is_changed=False)

    def _tell(self, path: str, is_changed: bool) -> None:
        told = self._told[is_changed]
        if "-packages/" in path and (found := INSTALLED.match(path)):
            with contextlib.suppress(OSError):
                self._tell_installed(path, found, is_changed)
            return
        if path in told or len(told) >= _FILES_MAX:
            return
        if not f"{path}/".startswith(self._not_the_users):
            told.add(path)
            self._link.send(messages.Accessed(path, is_changed))

    def _tell_installed(self, path: str, found: re.Match[str], is_changed: bool) -> None:
        """A package from an index is known by its version, and any other package by its files."""
        package = found[0]
        if package == self._ours or package.endswith("-info"):
            return
        if package not in self._installed:
            self._installed[package] = set()
            if os.path.isdir(package) and released_version(*found.groups()):
                self._releases.add(package)
                self._link.send(messages.Accessed(package, is_changed=False))
        told = self._installed[package]
        is_news = (path, is_changed) not in told and len(told) < _FILES_OF_PACKAGE_MAX
        if is_news and package not in self._releases:
            told.add((path, is_changed))
            self._link.send(messages.Accessed(path, is_changed))


@file_events.muted()
def released_version(folder: str, package: str) -> str:
    """Returns the version of a package of this name that has come from an index, or ""."""
    for name in os.listdir(folder):
        is_its_record = name.lower().startswith(f"{package.lower()}-") and name.endswith("-info")
        # `pip install .` writes this file, and need not change the version.
        if is_its_record and not os.path.exists(f"{folder}/{name}/direct_url.json"):
            return name
    return ""


@dataclass
class Work:
    """What one call of a framework's training loop is asked to do, such as `Trainer.train`."""

    settings: dict[str, object]  # by the names that the user sees
    output: str
    weights: int = 0  # a digest of the initial weights
    checkpoint: str = ""  # the checkpoint that the script itself names
    resumes_by_itself: bool = False  # The script has named its newest checkpoint.


def is_left_alone(past: messages.Past, work: Work) -> bool:
    """Returns whether the script keeps its own choice of checkpoint.

    That holds if the script resumes by itself after a completed run, since nothing has failed.
    """
    return past["is_repeated"] and past["was_completed"] and work.resumes_by_itself


def is_other_work(link: Link, stage: int, work: Work) -> bool:
    """Records `work`, and returns whether it differs so much that a new run begins.

    In that case the script must not get a checkpoint of the earlier run.
    """
    past = link.job.past
    recorded = past["inputs"]
    values = work.settings | {_OUTPUT: os.path.realpath(work.output), _WEIGHTS: work.weights}
    values[_CHECKPOINT] = work.checkpoint
    digests = {name: short_digest(value) for name, value in values.items()}
    if link.rank == 0:
        for name, digest in digests.items():
            link.send(messages.Input(f"{name}#{stage}", digest))
    if not past["is_repeated"]:
        return False

    differing = {
        name
        for name, digest in digests.items()
        if recorded.get(f"{name}#{stage}", digest) != digest
    }
    outputs = [digest for name, digest in recorded.items() if name.startswith(_OUTPUT)]
    if _OUTPUT in differing and digests[_OUTPUT] in outputs:  # The script skips a finished stage.
        differing.clear()
    if not past["was_completed"]:  # A requeued script need not have seeded its initial weights.
        differing.discard(_WEIGHTS)
    if work.resumes_by_itself:
        differing.discard(_CHECKPOINT)
    changes = past["changes"] + sorted(differing)
    # Not every input is seen, so a completed run is trained again, as under torchrun. But a run
    # that was resumed may be a chain of batch jobs, whose spare job must not overwrite its result.
    may_train_again = bool(changes) or not past["has_resumed"]
    is_other = (
        (past["was_completed"] and may_train_again and not work.resumes_by_itself)
        # If nothing else has changed, the folder's name holds the time or the job's number.
        or (_OUTPUT in differing and len(changes) > 1)
        or (_CHECKPOINT in differing and bool(work.checkpoint))
    )
    if link.rank == 0:
        link.send(messages.Compared(changes, is_other))
    return is_other
