"""The job of this process."""

from __future__ import annotations

import functools

from . import process
from .job import Job
from .quorum import Quorum
from .rounds import Workers


@functools.cache
def job() -> Job:
    return Job(Quorum(process.current) if process.current else Workers())


def has_job() -> bool:
    return job.cache_info().currsize > 0
