"""Keeps secrets out of the state that the census saves and sends.

A secret is recognized by its origin. A value from an environment variable is stored as the
variable's name, so each process fills in its own value. A value from an HTTP response is not
stored.
"""

from __future__ import annotations

import collections
import os
import re

from teson.launch.compat import Original

_VARIABLE_LENGTH_MIN = 12  # A shorter value, such as "true", occurs in other text by chance.
_WORD = re.compile(r"[\w.+/=-]{20,}")  # Such a word is long enough to be a token.
_RESPONSE_BYTES_MAX = 16 << 10  # A larger response is a download.
_received = collections.deque[str](maxlen=1 << 16)  # the latest responses' words


def note_response(read: Original, *arguments: object, **keywords: object) -> bytes:
    """Wraps a method that returns the body of an HTTP response, or a part of it."""
    body: bytes = read(*arguments, **keywords)
    if len(body) <= _RESPONSE_BYTES_MAX:
        _received.extend(_WORD.findall(os.fsdecode(body)))
    return body


def is_from_server(text: str | bytes) -> bool:
    return any(word in _received for word in _WORD.findall(os.fsdecode(text)))


def split_at_variable(text: str) -> tuple[str, list[str]] | None:
    """Returns an environment variable whose value is in `text`, and the text around that value."""
    for name, value in os.environ.items() if len(text) >= _VARIABLE_LENGTH_MIN else ():
        if value in text and may_be_secret(value):
            return name, text.split(value)
    return None


def secret_variables() -> dict[str, str]:
    """Returns the variables for which `split_at_variable` searches."""
    return {name: value for name, value in os.environ.items() if may_be_secret(value)}


def may_be_secret(value: str) -> bool:
    """A path is no secret, and the script may need the old path after the variable has changed."""
    return len(value) >= _VARIABLE_LENGTH_MIN and not os.path.exists(value)
