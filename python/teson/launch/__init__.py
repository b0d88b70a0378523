"""Runs scripts that keep their own training loop: `teson launch` and `teson.join`.

The manual is docs/guides/launch.md. docs/internals/launch.md follows a step through this package.
"""

from os import PathLike
from typing import Any

FilePath = str | PathLike[str]
# A StateDict is what a checkpoint holds of one object. The keys are part of the stored format.
StateDict = dict[str, Any]
NamedObjects = dict[str, Any]  # live objects of the script, under names that all workers share

NEVER_JOINED = (
    "has neither called teson.join() nor trained with a transformers.Trainer, so each worker "
    "would do all the work alone; docs/guides/converting.md shows how a loop joins"
)


class Refusal(RuntimeError):
    """The script does something that would give a wrong result on several workers."""


class Unsupported(Refusal):
    """The script needs something that only `teson torchrun` offers."""


class ProcessRole:
    """Marks a rank or main-process flag. Copies are plain values, and a restore skips the value."""

    is_state = False  # A flag that also depends on other values is saved and restored as a bool.
