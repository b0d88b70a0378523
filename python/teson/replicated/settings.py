"""The arguments of `spawn_replicated` that describe the job."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Sequence
from pathlib import Path

from teson.actor import HostMesh

_JOURNAL_BYTES_MIN = 1 << 20
_ENDS_THE_JOB = "the program decides when the actor ends"
_LOSES_CALLS = "the journal would not match; use a new run_dir"
_OF_THE_PROGRAM = "the actor uses its program's hosts, so give it to `teson run` or to the job"
# These options of `teson launch` do not fit an actor, for the given reasons.
_REFUSED_OPTIONS = {
    "--run-dir": "give run_dir=",
    "--replicas": "give replicas=",
    "--shards": "give shards=",
    "--steps": _ENDS_THE_JOB,
    "--stop-at": _ENDS_THE_JOB,
    "--time": _ENDS_THE_JOB,
    "--check": _ENDS_THE_JOB,
    "--dry-run": _ENDS_THE_JOB,
    "--start-anew": _LOSES_CALLS,
    "--rewind": "call teson.replicated.rewind before the spawn",
    "--start-from": "give start_from=",
    "--gpus-per-node": "give gpus=",
    **dict.fromkeys(("--nodes", "--hosts", "--spares", "--on", "--sbatch"), _OF_THE_PROGRAM),
    **dict.fromkeys(("--listen", "--from-here", "--container"), _OF_THE_PROGRAM),
    **dict.fromkeys(("--encrypt", "--interface", "--health", "--deep-check"), _OF_THE_PROGRAM),
}


@dataclasses.dataclass
class Settings:
    name: str
    hosts: HostMesh
    run_dir: str
    replicas: int
    shards: int
    gpus: Sequence[int] | None
    options: Sequence[str]
    journal_bytes_max: int
    start_from: str | None = None

    def __post_init__(self) -> None:
        if "://" in self.run_dir:
            raise ValueError(f"run_dir: the journal needs a file system, found {self.run_dir!r}")
        self.run_dir = os.path.abspath(self.run_dir)
        for name, least in {
            "replicas": 1,
            "shards": 1,
            "journal_bytes_max": _JOURNAL_BYTES_MIN,
        }.items():
            value = getattr(self, name)
            if type(value) is not int or value < least:
                raise ValueError(f"{name}: expected an int of at least {least:,}, found {value!r}")
        if self.gpus is not None and not _are_positions(self.gpus):
            raise ValueError(f"gpus: expected distinct numbers such as [4, 5], found {self.gpus!r}")
        if isinstance(self.options, str) or not all(isinstance(x, str) for x in self.options):
            raise TypeError(f"options: expected a list of strings, found {self.options!r}")
        for word in self.options:
            option = word.partition("=")[0]
            if option in _REFUSED_OPTIONS:
                raise ValueError(f"options: {option} is not allowed: {_REFUSED_OPTIONS[option]}")
        if "://" in self.value_of("checkpoint.dir"):
            raise ValueError(
                "options: checkpoint.dir must be a folder, since the journal is pruned by the "
                "checkpoints that appear there"
            )

    def value_of(self, setting: str) -> str:
        """Returns what the options set this key of the configuration to, or an empty string."""
        found = ""
        for word in self.options:
            key, _, value = word.removeprefix("--set=").partition("=")
            if key.strip() == setting:
                found = value.strip("\"' ")
        return found

    @property
    def is_debugged(self) -> bool:
        return "--debug" in self.options

    @property
    def workers_per_replica(self) -> int:
        """The options may multiply the shards by a degree of context or tensor parallelism."""
        workers = self.shards
        for kind in ("context", "tensor"):
            given = re.findall(rf"(?:^| )--{kind}-parallel[= ](\d+)", " ".join(self.options))
            degree = given[-1] if given else self.value_of(f"cluster.{kind}_parallel")
            workers *= int(degree) if degree.isdecimal() and int(degree) else 1
        return workers

    @property
    def checkpoints(self) -> Path:
        """The folder in which the job's checkpoints appear."""
        return Path(self.value_of("checkpoint.dir") or Path(self.run_dir, "checkpoints"))


def _are_positions(gpus: object) -> bool:
    if not isinstance(gpus, Sequence) or not all(type(each) is int and each >= 0 for each in gpus):
        return False
    return len(set(gpus)) == len(gpus)
