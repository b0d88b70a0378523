"""Pins a run's GPU kernels, so that all workers and later sessions round alike."""

from __future__ import annotations

from . import notes, process


def has_begun() -> bool:
    """Whether the run has reached its first step, in any session."""
    is_replay = bool(process.worker().replayed_step)
    return is_replay or notes.path_of("workers", per_session=False).exists()


def takes_newest() -> bool:
    """False for a run that began with FlashAttention and untuned Triton kernels.

    A worker must call this before the run's first step."""
    return process.current is not None and notes.agree("newest kernels", lambda: not has_begun())
