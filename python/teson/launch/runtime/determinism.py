"""Knows whether a run still repeats its bits, which one nondeterministic operator ends for good."""

from __future__ import annotations

import functools
import os

from teson.common.library import observe_nondeterminism
from teson.launch import Refusal

from . import notes, process

_NOTE = "nondeterministic operator"


def has_repeatable_bits() -> bool:
    """Whether equal inputs give equal bits, as far as any worker of any session has recorded."""
    if process.current is None:
        return True
    record()
    return process.is_deterministic() and not notes.path_of(_NOTE, per_session=False).exists()


def record() -> None:
    """Tells the other workers of this worker's first nondeterministic operator, if it has one."""
    if name := observe_nondeterminism().teson_nondeterministic_operator():
        _write_note(name)


def give_up(cause: str) -> None:
    """Treats `cause` as an operator without a deterministic kernel."""
    if "TESON_DETERMINISTIC" in os.environ:
        # An exception would not do, since the caller's library may suppress errors.
        process.worker().fail(
            Refusal(
                f"{cause} has no deterministic kernel, which --deterministic and --check need. "
                "Avoid it, or leave out the option"
            )
        )
    observe_nondeterminism().teson_note_nondeterministic_operator(cause.encode())


@functools.cache
def _write_note(name: bytes) -> None:
    notes.agree(_NOTE, name.decode)
