"""Names that Monarch's programs import, and that have no effect here."""

from __future__ import annotations

import enum
import functools

from teson.notices import NotChecked

from .. import services


@functools.cache
def say_ignored(subject: str, alternative: str) -> None:
    """Prints a notice once. Procs print none, since each proc imports the same script again."""
    if services.own_proc == services.MAIN_PROC:
        services.warn(NotChecked(f"Monarch's {subject} is ignored; {alternative}"))


class InvalidReferenceReason(enum.Enum):
    """Exists for `_handle_invalid_reference`, which Tesón never calls."""

    ActorNotExist = enum.auto()
    ActorStopped = enum.auto()
    ActorFailed = enum.auto()


class UndeliverableMessageEnvelope:
    """Exists for `_handle_undeliverable_message`, which Tesón never calls."""
