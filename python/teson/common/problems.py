"""What the user is told about a data set or a model: errors, findings and warnings."""

from __future__ import annotations

import importlib
import os
import re
import reprlib
import shlex
import sys
import traceback
from dataclasses import dataclass

from .own_code import is_user_file


class InputError(Exception):
    """The user's input is wrong. The message names the cause and the remedy."""


class StorageError(Exception):
    """A bucket cannot be used. The message names the cause and the remedy, and no secret."""


def brief(value: object) -> str:
    """A short form of a value of any size, for messages."""
    return reprlib.repr(value)


def abridged(message: object) -> str:
    """One line of a message from other people's code, which may quote a whole batch.

    A long one is cut to its first paragraph, and then loses its middle.
    """
    text = str(message).strip()
    text = " ".join((text if len(text) <= 600 else text.partition("\n\n")[0]).split())
    return text if len(text) <= 600 else f"{text[:400]} … {text[-180:]}"


def words_of(error: BaseException) -> str:
    """The error and the line of the user's own code that led to it, without the traceback."""
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error}"
    if isinstance(error, InputError):
        return str(error)
    return abridged("".join(traceback.format_exception_only(type(error), error))) + line_of(error)


def line_of(error: BaseException) -> str:
    """The end of `words_of`, which is empty if the traceback has none of the user's own code."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if is_user_file(frame.filename):
            return f" ({frame.filename}:{frame.lineno}, in {frame.name}: {frame.line})"
    return ""


def how_to_install(source: str) -> str:
    """The remedy for a missing package. Its requirements.txt lies beside the file `source`."""
    requirements = os.path.join(os.path.dirname(source), "requirements.txt")
    command = shlex.join([sys.executable, "-m", "pip", "install", "-r", requirements])
    return f"run `{command}`, or name another Python (model.python, or TESON_PYTHON)"


def require_version(package: str, oldest: str) -> None:
    """Raises ImportError for an older release. Installing Tesón upgrades none of these packages."""

    def numbers(version: str) -> list[int]:
        return [int(each) for each in re.findall(r"\d+", version)[:3]]

    found = importlib.import_module(package).__version__
    if numbers(found) < numbers(oldest):
        raise ImportError(f"found version {found}", name=f"{package}>={oldest}")


@dataclass
class Note:
    text: str
    place: str
    warning: bool
    count: int = 0


class Notes:
    """Counts the records that each remark applies to, and remembers the first of them."""

    KINDS_MAX = 256

    def __init__(self, *, refuses_losses: bool = True) -> None:
        self._refuses_losses = refuses_losses
        self.place = ""
        self._notes: dict[str, Note] = {}
        self._of_record: set[str] = set()

    def next_record(self, place: str) -> None:
        self.place = place
        self._of_record.clear()

    def found(self, text: str) -> None:
        self._add(text, warning=False)

    def warn(self, text: str) -> None:
        self._add(text, warning=True)

    def lose(self, text: str) -> None:
        """The record would be learned without a part of its meaning."""
        if self._refuses_losses:
            raise InputError(text)
        self.warn(text)

    def all(self) -> list[Note]:
        return list(self._notes.values())

    def _add(self, text: str, *, warning: bool) -> None:
        if text not in self._notes and len(self._notes) >= self.KINDS_MAX:
            text, warning = "more kinds of records than can be listed", True
        if text in self._of_record:
            return
        self._of_record.add(text)
        if text not in self._notes:
            self._notes[text] = Note(text, self.place, warning)
        self._notes[text].count += 1
