"""Tells whether a restart can have got its best score from the files that it has read."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path


def may_hold_score(files: Iterable[Path]) -> bool:
    """False only if all are files of `torch.save` with weights, optimizer state and counters."""
    import torch

    def has_score(value: object) -> bool:
        if isinstance(value, Mapping):
            # An optimizer's or a schedule's numbers are no scores.
            is_known = value.keys() == {"state", "param_groups"} or "base_lrs" in value
            return not is_known and any(map(has_score, value.values()))
        if isinstance(value, (list, tuple)):
            return any(map(has_score, value))
        if isinstance(value, torch.Tensor):
            return value.ndim == 0 and value.is_floating_point()
        return not (value is None or isinstance(value, (int, str)))

    try:
        return any(has_score(torch.load(each, "meta", weights_only=True)) for each in files)
    except Exception:  # It has another format, or holds objects.
        return True
