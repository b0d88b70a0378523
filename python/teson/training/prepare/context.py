"""Finds the text of user, system and tool messages in a template's output."""

from __future__ import annotations

import os.path
import re

from teson.common.problems import InputError

from .answers import Anchored, Span
from .messages import Conversation, JsonText, Message
from .template import EDGE, GENERATION, RefusalError, Template


def _with_edges(message: Message) -> Message:
    """Templates trim the content, and Qwen's look for these tags, so the edges stand inside."""
    content = message["content"]
    first = len(content) - len(content.lstrip().removeprefix("<tool_response>").lstrip())
    last = len(content.rstrip().removesuffix("</tool_response>").rstrip())
    if message["role"] == "assistant" or first >= last:
        return message
    marked = EDGE.join([content[:first], content[first:last], content[last:]])
    return Anchored(message, JsonText(marked) if isinstance(content, JsonText) else marked)


def find_context(template: Template, conversation: Conversation, text: str) -> list[Span]:
    """Where the contents of all messages but the assistant's lie in `text`, their rendering."""

    def render(messages: list[Message]) -> str:
        try:
            return template.render(messages, conversation.variables).replace(GENERATION, "")
        except RefusalError as error:
            raise InputError(f"cannot tell the answers from the other messages: {error}") from None

    messages = conversation.messages
    marked = list(map(_with_edges, messages))
    parts = render(marked).split(EDGE)
    spans, end = [], 0
    if len(parts) % 2 and "".join(parts) == text:
        for before, content in zip(parts[::2], parts[1::2]):
            spans.append((end + len(before), end := end + len(before) + len(content)))
        return spans
    # The template reacts to the edges, or cuts them off: look at what changes, message by message.
    for index, message in enumerate(marked):
        if message is not messages[index]:
            other = render([*messages[:index], message, *messages[index + 1 :]])
            begin = len(os.path.commonprefix([text, other]))
            end = len(text) - len(os.path.commonprefix([text[begin:][::-1], other[::-1]]))
            content = messages[index]["content"].strip()
            near = max(begin - len(content), 0), end + len(content)
            places = re.compile(re.escape(content)).finditer(text, *near)
            spans += [found.span() for found in places] or [(begin, end)]
    return spans
