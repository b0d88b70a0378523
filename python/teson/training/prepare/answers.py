"""Finds the assistant's answers in the output of a template that does not mark them.

An answer is what the model would have to generate: it begins where the generation prompt for the
messages before it ends, and runs through the next stop token.

That prompt is not always a prefix of the whole text: Qwen 3 drops the reasoning of earlier turns,
and Mistral moves the system prompt to the last question. So each message gets an invisible anchor
near its end, and two renderings are compared only from their last common anchor on.
"""

from __future__ import annotations

import os.path
import re

from teson.common.problems import InputError

from .messages import Conversation, JsonText, Message
from .template import GENERATION, Template

Span = tuple[int, int]
_ANCHOR = re.compile("\ud801(\\d+)\ud801")
_OPEN_TAG = re.compile(r"<[^<>]*\Z")
_CLOSING_TAG = re.compile(r"</?\w+>\Z")
# A generation prompt may open the model's reasoning, or close it to switch it off.
_REASONING_OPENS = re.compile(r"(<think>|<\|channel>thought)\s*\Z")
_REASONING = re.compile(r"<think>((?:(?!<think>).)*?)</think>", re.DOTALL)
_NO_REASONING = re.compile(r"(?<=<think>\n)\s+(?=</think>)")


class UnclearError(InputError):
    """The template's output does not show where an answer lies."""


class Anchored(dict[str, object]):
    """Compares like the message without its anchor: Mistral's template compares messages."""

    def __init__(self, original: Message, content: str) -> None:
        super().__init__(original, content=content)
        self._original = original

    def __eq__(self, other: object) -> bool:
        return self._original == getattr(other, "_original", other)


def _with_anchor(message: Message, index: int, *, everywhere: bool) -> Message:
    """Templates trim the content and look at its last tag, so the anchor stands before both."""
    content = message["content"]
    body = content.rstrip()
    if tag := _CLOSING_TAG.search(body, max(len(body) - 40, 0)):
        body = body[: tag.start()].rstrip()
    is_delicate = not body or isinstance(content, JsonText)
    if is_delicate and not (everywhere and message["role"] in ("user", "tool")):
        return message
    return Anchored(message, f"{body}\ud801{index}\ud801{content[len(body) :]}")


def _take_anchors(rendered: str) -> tuple[str, dict[int, int]]:
    """The text without anchors, and their positions in it by message."""
    parts = _ANCHOR.split(rendered.replace(GENERATION, ""))
    anchors, position = {}, 0
    for before, index in zip(parts[::2], parts[1::2]):
        position += len(before)
        anchors[int(index)] = position
    return "".join(parts[::2]), anchors


class Layout:
    """Where the messages of one conversation lie in `text`, its rendering."""

    def __init__(self, template: Template, conversation: Conversation, text: str) -> None:
        self._template, self._conversation, self._text = template, conversation, text
        self.has_unprompted_reasoning = False  # in an answer whose beginning was asked for
        # A template may react to an anchor, above all in a message that was empty or an object.
        for everywhere in (True, False):
            self._messages = [
                _with_anchor(m, i, everywhere=everywhere)
                for i, m in enumerate(conversation.messages)
            ]
            anchored, self._anchors = self._render(len(self._messages), prompt=False)
            if anchored == text:
                break
        else:
            self._messages, self._anchors = conversation.messages, {}
        self._headers: dict[tuple[str, str], str] = {}

    def has_content(self, index: int) -> bool:
        content = self._conversation.messages[index]["content"]
        if content.strip() and self._messages[index]["content"] != content:
            return index in self._anchors
        return content.strip() in self._text

    def answer(self, index: int, stop: re.Pattern[str]) -> Span:
        begin = self.begin(index)
        later = range(index + 1, len(self._messages))
        limit = next((self._anchors[i] for i in later if self._is_fixed(i)), len(self._text))
        inside = self._anchors.get(index, begin)
        if found := stop.search(self._text, max(begin, inside), limit):
            return begin, found.end()
        return begin, max(begin, self._end_of(index + 1, prompt=False))

    def parts(self, index: int, stop: re.Pattern[str], context: list[Span]) -> list[Span]:
        """Like `answer`, but Gemma 4 puts the results of calls between them and their text."""
        message, anchor = self._messages[index], self._anchors.get(index)
        if "tool_calls" not in message or anchor is None:
            return [self.answer(index, stop)]
        begin = self.begin(index)
        places = [self._anchors.get(index + 1, anchor), *(first for first, _ in context)]
        results = [place for place in places if begin <= place < anchor]
        if not results and "tool_responses" not in message:
            return [self.answer(index, stop)]
        found = stop.search(self._text, begin, min([*results, anchor]))
        body, _, tail = _ANCHOR.split(message["content"])
        resumes = anchor - len(os.path.commonprefix([body[::-1], self._text[begin:anchor][::-1]]))
        end = anchor + len(os.path.commonprefix([tail, self._text[anchor : anchor + len(tail)]]))
        closing = stop.match(self._text, end)
        calls = (begin, found.end() if found else min([*results, resumes]))
        return [calls, (resumes, closing.end() if closing else end)]

    def stops_if_last(self, index: int, stop: re.Pattern[str]) -> bool:
        """Whether the conversation would end with a stop token if it ended with this answer."""
        closed = self._render(index + 1, prompt=False)[0].rstrip()
        return any(map(closed.endswith, stop.findall(closed)[-1:]))

    def begin(self, index: int) -> int:
        begin = self._end_of_prompt(index)
        # This white space is one token with the prompt's last line break.
        empty = _NO_REASONING.match(self._text, begin)
        return empty.end() if empty else begin

    def _end_of_prompt(self, index: int) -> int:
        if index == 0:
            return self._begin_of_greeting()
        if not self._is_fixed(index - 1):
            return self._end_of(index, prompt=True)
        # What stands between a question and its answer repeats, which saves a rendering a turn.
        before, anchor = self._messages[index - 1], self._anchors[index - 1]
        key = before["role"], before["content"].rpartition("\ud801")[2]
        caller = next((i for i in range(index)[::-1] if self._messages[i]["role"] != "tool"), 0)
        if self._anchors.get(caller, 0) > anchor:
            key = key[0], str(index)  # the text of the call stands there too
        if key not in self._headers or not self._text.startswith(self._headers[key], anchor):
            prompt, anchors = self._render(index, prompt=True)
            if index - 1 not in anchors:
                return self._end_of(index, prompt=True)
            self._headers[key] = prompt[anchors[index - 1] :]
        return self._match(self._headers[key], anchor, prompt=True)

    def _begin_of_greeting(self) -> int:
        """Most templates cannot render an empty conversation."""
        probe, variables = [{"role": "user", "content": "?"}], self._conversation.variables
        closed, prompt = (self._template.render(probe, variables, prompt=p) for p in (False, True))
        header = prompt[len(os.path.commonprefix([closed, prompt])) :]
        if header and header in self._text:
            return self._text.index(header) + len(header)
        raise UnclearError(
            "cannot tell where the first answer begins; start the conversation with the user"
        )

    def _is_fixed(self, index: int) -> bool:
        return index in self._anchors and self._messages[index]["role"] != "system"

    def _render(self, count: int, *, prompt: bool) -> tuple[str, dict[int, int]]:
        messages, variables = self._messages[:count], self._conversation.variables
        return _take_anchors(self._template.render(messages, variables, prompt=prompt))

    def _match(self, tail: str, position: int, *, prompt: bool) -> int:
        if self._text.startswith(tail, position):
            return position + len(tail)
        there = self._text[position : position + len(tail)]
        # A prompt that ends with <think> has no part in an answer that begins with <table>.
        common = _OPEN_TAG.sub("", os.path.commonprefix([tail, there]))
        if not prompt:
            return position + len(common)
        # The answer departs from the prompt. As in TRL, its reasoning then counts as a whole: not
        # at all if the prompt switches it off.
        begin = position + len(_REASONING_OPENS.sub("", common))
        _, closes, space = tail.rpartition("</think>")
        if closes and not space.strip() and (reasoning := _REASONING.match(self._text, begin)):
            self.has_unprompted_reasoning |= bool(reasoning.group(1).strip())
            return self._match(space, reasoning.end(), prompt=False)
        return begin

    def _agrees_from(self, index: int, count: int) -> bool:
        """Whether the first `count` messages end as in the whole text, from an anchor on."""
        closed, anchors = self._render(count, prompt=False)
        return self._text.startswith(closed[anchors.get(index, 0) :], self._anchors[index])

    def _end_of(self, count: int, *, prompt: bool) -> int:
        """Where the rendering of the first `count` messages ends in the whole text."""
        prefix, anchors = self._render(count, prompt=prompt)
        if self._text.startswith(prefix):
            return len(prefix)
        last = max(filter(self._is_fixed, anchors), default=None)
        if last is not None:
            tail, anchor = prefix[anchors[last] :], self._anchors[last]
            is_sure = last == count - 1 or not prompt or self._text.startswith(tail, anchor)
            if is_sure or self._agrees_from(last, count):
                return self._match(tail, anchor, prompt=prompt)
        raise UnclearError(
            "cannot tell where an answer begins in the chat template's output; remove the record, "
            "or mark the answers with {% generation %} in a copy of it (data.chat_template)"
        )
