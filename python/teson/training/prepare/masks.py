"""Decides which parts of a rendered conversation carry loss."""

from __future__ import annotations

import contextlib
import itertools
import os.path
import re

from .answers import Layout, Span, UnclearError
from .context import find_context
from .messages import Conversation
from .template import GENERATION, RefusalError, Template


def _without(spans: list[Span], holes: list[Span]) -> list[Span]:
    """What the spans cover and the holes do not, in order and disjoint."""
    events = [(edge, sign, 0) for span in spans for edge, sign in zip(span, (1, -1))]
    events += [(edge, 0, sign) for hole in holes for edge, sign in zip(hole, (1, -1))]
    events.sort()
    left, inside, hidden = [], 0, 0
    for (begin, enters, hides), (end, _, _) in zip(events, events[1:]):
        inside, hidden = inside + enters, hidden + hides
        if inside > 0 and hidden == 0 and begin < end:
            left.append((begin, end))
    return left


class Masks:
    """Spans count in the text of `rendered` without its {% generation %} marks."""

    def __init__(
        self,
        template: Template,
        conversation: Conversation,
        rendered: str,
        layout: Layout,
        stop: re.Pattern[str],
    ) -> None:
        self._template, self._conversation = template, conversation
        self._layout, self._stop = layout, stop
        self._text = rendered.replace(GENERATION, "")
        edges = list(itertools.accumulate(map(len, rendered.split(GENERATION))))
        self._blocks = list(zip(edges[::2], edges[1::2]))

    def of_answers(self, special: re.Pattern[str]) -> list[Span]:
        """What the model would generate. That is never the text of another role's message."""
        context = find_context(self._template, self._conversation, self._text)
        if not self._blocks:
            return _without(self._spans(self._answers(learned=True), special, context), context)
        masked = self._spans(self._answers(learned=False), special, context)
        return _without(self._blocks_outside(masked), context + self._prompts_in_blocks())

    def of_all_tokens(self, special: re.Pattern[str]) -> list[Span]:
        """All but the prompt of a completion, as in TRL, and the answers that a weight masks."""
        begin, count = 0, self._conversation.prompt
        if count:
            messages, variables = self._conversation.messages[:count], self._conversation.variables
            prompt = self._template.render(messages, variables, prompt=True)
            begin = len(os.path.commonprefix([prompt.replace(GENERATION, ""), self._text]))
        masked = [index for index in self._answers(learned=False) if index >= count]
        return _without([(begin, len(self._text))], self._spans(masked, special, []))

    def _answers(self, *, learned: bool) -> list[int]:
        return [
            index
            for index, message in enumerate(self._conversation.messages)
            if message["role"] == "assistant" and self._conversation.learned[index] == learned
        ]

    def _spans(
        self, answers: list[int], special: re.Pattern[str], context: list[Span]
    ) -> list[Span]:
        spans = []
        for index in answers:
            *parts, (begin, end) = self._layout.parts(index, self._stop, context)
            # gpt-oss ends the last answer with its stop token, and earlier ones with another.
            is_open = not parts and not self._stop.search(self._text, begin, end)
            other = special.match(self._text, end) if is_open else None
            if other and self._layout.stops_if_last(index, self._stop):
                end = other.end()
            spans += [*parts, (begin, end)]
        return spans

    def _blocks_outside(self, masked: list[Span]) -> list[Span]:
        return [
            (begin, end)
            for begin, end in self._blocks
            if not any(begin < last and first < end for first, last in masked)
        ]

    def _prompts_in_blocks(self) -> list[Span]:
        """Some templates begin a block before the generation prompt."""
        begins = []
        for index in self._answers(learned=True):
            with contextlib.suppress(RefusalError, UnclearError):
                begins.append(self._layout.begin(index))
        return [
            (first, min(inside))
            for first, last in self._blocks
            if (inside := [begin for begin in begins if first <= begin < last])
        ]
