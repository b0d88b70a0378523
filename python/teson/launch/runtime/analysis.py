"""Keeps a bug in one of Tesón's analyses of a script from ending the user's job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from teson.launch import Refusal
from teson.notices import NotChecked, show

_skipped: set[str] = set()


@contextmanager
def tolerating_errors(check: str, consequence: str) -> Iterator[None]:
    """Turns any exception in the block, other than a Refusal, into a warning."""
    try:
        yield
    except Refusal:
        raise
    except Exception as error:
        warn_of_error(check, consequence, error)


def warn_of_error(check: str, consequence: str, error: Exception) -> None:
    """Prints once: "could not check `check`, so `consequence`"."""
    if check not in _skipped:
        _skipped.add(check)
        show(
            NotChecked(
                f"could not check {check}, so {consequence}. "
                f"Please report this internal error: {error!r}"
            )
        )
