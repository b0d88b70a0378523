"""The job of this process."""

from __future__ import annotations

import functools

from . import process
from .job import Job
from .quorum import Quorum
from .rounds import Workers


@functools.cache
def job() -> Job:
    if process.current is None:
        return Job(Workers())
    quorum = Quorum(process.current)
    return Job(quorum, quorum.sharding)


def has_job() -> bool:
    return job.cache_info().currsize > 0
