"""A Griffe extension that lets it read two short forms in our Google-style docstrings."""

import re
from typing import Any

from griffe import Extension, Function

SECTION_WITHOUT_GAP = re.compile(r"(?<=\S)\n(?=(Returns|Raises):\n)")
SHARED_ENTRY = re.compile(r"^    \w+(, \w+)+:", re.MULTILINE)


def as_one_name(entry: re.Match[str]) -> str:
    """Griffe would take what follows an ordinary space for a type."""
    return entry[0].replace(", ", ",\N{NO-BREAK SPACE}")


class ShortForms(Extension):  # type: ignore[misc]
    def on_function_instance(self, *, func: Function, **_others: Any) -> None:
        if func.docstring:
            text = SECTION_WITHOUT_GAP.sub("\n\n", func.docstring.value)
            func.docstring.value = SHARED_ENTRY.sub(as_one_name, text)
