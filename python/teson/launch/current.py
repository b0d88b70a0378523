"""Holds this process's single StepRunner and Job, which are created on first use."""

from __future__ import annotations

import functools
from collections.abc import Callable

from .job import Job
from .runtime import process
from .step.quorum import Quorum
from .step.rounds import Workers
from .step.runner import StepRunner

make_workers: Callable[[process.Process], Workers] = Quorum  # --debug has another kind.


@functools.cache
def runner() -> StepRunner:
    """Returns the runner of this worker, or of this process alone under plain `python`."""
    if process.current is None:
        return StepRunner(Workers())
    return StepRunner(make_workers(process.current))


_job_of = functools.lru_cache(maxsize=1)(Job)


def job() -> Job:
    """Returns the public API over `runner()`."""
    return _job_of(runner())


def has_runner() -> bool:
    """Whether the script has used the job, or made a Trainer."""
    return runner.cache_info().currsize > 0


def has_joined() -> bool:
    """Whether the script has reached its first loop or round."""
    return has_runner() and runner().script.has_joined
