"""Says in which steps a rank has changed a file. Each rank has a list of spans for each file.

The checkpoint of a later restart is not known in advance, so there is a span for every step.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from pathlib import Path
from typing import Any, NamedTuple

from teson.common.journal.databases import is_unchanged
from teson.torchrun import messages


class Span(NamedTuple):
    """What a rank has done to a file between the job's step `step` and the next.

    An append goes from one size to another, and an update in place from one stamp to another."""

    step: int
    start: Any
    end: Any = None  # unknown until the next step


def record(appended: messages.Appended) -> None:
    """Adds a line to a list. The node does that, since the run folder may stall."""
    journal = Path(appended.journal)
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("w" if appended.is_first else "a") as file:
        print(appended.line, file=file)


def read_spans(journal: Path, after: int) -> list[Span]:
    """Returns the spans after this step. A line replaces those of the same and of later steps."""
    spans: list[Span] = []
    for line in journal.read_text().splitlines():
        with contextlib.suppress(ValueError):  # The line is empty, or a lost node has torn it.
            span = Span(*json.loads(line))
            while spans and spans[-1].step >= span.step:
                spans.pop()
            spans.append(span)
    return [span for span in spans if span.step > after]


def are_last_appends(ranks: list[list[Span]], size: int) -> bool:
    """Whether the ranks' spans cover a file up to its `size`, without other writers' bytes."""
    for starts in ([span.start for span in spans] for spans in ranks):
        if not all(isinstance(each, int) for each in starts) or starts != sorted(starts):
            return False
    spans = sorted(itertools.chain(*ranks), key=lambda span: span.start)
    reached = spans[0].start
    for span in spans:
        if span.start > reached:
            return False
        reached = max(reached, size if span.end is None else span.end)
    return bool(reached == size)


def are_last_updates(spans: list[Span], stamp: str) -> bool:
    """Whether nobody else has changed a file from the first span until it had this `stamp`."""
    starts = [*(str(span.start) for span in spans[1:]), stamp]
    return all(x.end is None or is_unchanged(str(x.end), start) for x, start in zip(spans, starts))
