"""Pins a run's GPU kernels, so that all workers and later sessions round alike."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from . import notes, process

if TYPE_CHECKING:
    import torch


def has_begun() -> bool:
    """Whether the run has reached its first step, in any session."""
    is_replay = bool(process.worker().replayed_step)
    return is_replay or notes.path_of("workers", per_session=False).exists()


def takes_newest() -> bool:
    """False for a run that began with FlashAttention, the chunked loss and untuned Triton kernels.

    A worker must call this before the run's first step."""
    return process.current is not None and notes.agree("newest kernels", lambda: not has_begun())


@functools.cache
def fuses_loss(device: torch.device) -> bool:
    """A run whose first worker cannot compile the kernels does without them."""
    from teson.common.kernels import cross_entropy

    return takes_newest() and notes.agree("fused loss", lambda: cross_entropy.can_load(device))
