"""What the user is told about a data set: errors, findings and warnings."""

from __future__ import annotations

import reprlib
from dataclasses import dataclass


class InputError(Exception):
    """The user's input is wrong. The message names the cause and the remedy."""


def brief(value: object) -> str:
    """A short form of a value of any size, for messages."""
    return reprlib.repr(value)


def abridged(message: str) -> str:
    """For the messages of other people's code, which may quote a whole batch."""
    return message if len(message) <= 1000 else f"{message[:600]} … {message[-300:]}"


@dataclass
class Note:
    text: str
    place: str
    warning: bool
    count: int = 0


class Notes:
    """Counts the records that each remark applies to, and remembers the first of them."""

    KINDS_MAX = 256

    def __init__(self) -> None:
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


def first_line(error: Exception) -> str:
    """The first paragraph of a library's message."""
    return " ".join(str(error).strip().split("\n\n")[0].split())[:400]
