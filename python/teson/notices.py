"""The warnings of scripts and actors, whose type is the reason why the run may go on.

These are the only such reasons (job::Topic). Anything else takes the exact way, or stops the run.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable


class Notice(str):
    """The text of a warning. Use one of the subclasses."""


class Cost(Notice):
    """The result is right, but takes more time or room."""


class NotChecked(Notice):
    """Nothing contradicts the result, but Tesón cannot confirm it."""


class AsUnderTorchrun(Notice):
    """The program would do the same without Tesón, under torchrun or Monarch."""


class Unanswered(Notice):
    """A call or a task has failed, and nobody has got an answer that says otherwise."""


class Accepted(Notice):
    """The run would have stopped, but the user has given an option to go on."""


def print_notice(notice: Notice, label: str) -> None:
    print(f"{label}: {notice}", file=sys.stderr)


# A worker of `teson launch` sets its own, since much of what it prints reaches only its log.
deliver: Callable[[Notice, str], None] = print_notice


def show(notice: Notice, label: str = "teson") -> None:
    deliver(notice, label)


def accepts_changes() -> bool:
    """Whether the user has given --accept-changes."""
    return "TESON_ACCEPT_CHANGES" in os.environ
