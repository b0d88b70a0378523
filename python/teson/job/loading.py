"""Loads jobs that this program or an earlier one has saved."""

from __future__ import annotations

import os
import pathlib

from .base import JobTrait
from .classes import LocalJob, ProcessJob, SlurmJob, SSHJob
from .folder import BATCH_VARIABLE
from .kubernetes import KubernetesJob
from .spec import DEFAULT_JOB_PATH, decode

_CLASSES: dict[str, type[JobTrait]] = {
    each.__name__: each for each in (KubernetesJob, LocalJob, ProcessJob, SlurmJob, SSHJob)
}


def job_load(filename: str | os.PathLike[str] = DEFAULT_JOB_PATH) -> JobTrait:
    """Returns the job that `state`, `dump` or a batch `apply` has last saved in this file.

    The program of a batch job gets its own job, even if others were submitted since.
    """
    return _load(pathlib.Path(filename).read_bytes(), f"'{filename}'")


def job_loads(data: bytes) -> JobTrait:
    """Returns the job whose `dumps` gave this data."""
    return _load(data, "the data")


def _load(data: bytes, source: str) -> JobTrait:
    jobs = decode(data, source)
    batch = os.environ.get(BATCH_VARIABLE, "")
    saved = next((each for each in jobs if each.folder == batch), jobs[-1])
    if saved.spec.kind not in _CLASSES:
        raise ValueError(f"{source} holds a {saved.spec.kind!r}; expected one of {list(_CLASSES)}")
    job = object.__new__(_CLASSES[saved.spec.kind])
    JobTrait.__init__(job, saved.spec)
    job._folder = saved.folder
    return job
