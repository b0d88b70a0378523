"""Writes the marked text that teson/data/marked_text.h describes and tokenizes."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

BEGIN, SPECIAL, LOSS = b"\xfd", b"\xfc", b"\xfb"
# Splits the name of a special token in users' text while a template is rendered.
_ESCAPE = "\ud802"


def any_of(names: Iterable[str]) -> re.Pattern[str]:
    """Matches the longest of the names."""
    return re.compile("|".join(map(re.escape, sorted(names, key=len, reverse=True))) or "(?!)")


class SpecialTokens:
    def __init__(self, tokens: list[dict[str, Any]]) -> None:
        self._tokens = {token["name"]: token for token in tokens}
        self.pattern = any_of(self._tokens)

    def __contains__(self, name: str) -> bool:
        return name in self._tokens

    def escape(self, value: Any, found: list[str]) -> Any:
        """A copy in which the names of special tokens stay text. They are added to `found`."""
        if isinstance(value, str):
            if not (first := self.pattern.search(value)):
                return value
            found.append(first.group())
            return self.pattern.sub(lambda name: _ESCAPE.join(name.group()), value)
        if isinstance(value, dict):
            return {self.escape(k, found): self.escape(v, found) for k, v in value.items()}
        return [self.escape(part, found) for part in value] if isinstance(value, list) else value

    def mark(self, text: str, learned: list[tuple[int, int]]) -> bytes:
        """`learned` holds ranges of the text, in order. A token that overlaps one is learned."""
        edges = [edge for span in learned for edge in span][::-1]
        out = [BEGIN]

        def add_text(begin: int, end: int) -> None:
            while True:
                stop = max(begin, min(edges[-1], end)) if edges else end
                out.append(text[begin:stop].replace(_ESCAPE, "").encode())
                if not edges or edges[-1] > end:
                    return
                out.append(LOSS)
                edges.pop()
                begin = stop

        position = 0
        for found in self.pattern.finditer(text):
            token, (begin, end) = self._tokens[found.group()], found.span()
            while token["lstrip"] and begin > position and text[begin - 1].isspace():
                begin -= 1
            add_text(position, begin)
            if edges and len(edges) % 2 == 0 and edges[-1] < end:  # a range begins inside it
                out.append(LOSS)
                edges.pop()
            out += [SPECIAL, found.group().encode(), SPECIAL]
            while token["rstrip"] and text[end : end + 1].isspace():
                end += 1
            position = end
        add_text(position, len(text))
        return b"".join(out)
