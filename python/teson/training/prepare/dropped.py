"""Names the parts of a conversation that a chat template leaves out.

Without tools, calls, reasoning or a question the model would learn something else than the data
says, so these are errors. Templates drop the rest by design, which gets a warning.
"""

from __future__ import annotations

from typing import Any

from teson.common.problems import InputError, Notes, brief

from .answers import Layout
from .messages import Conversation, Message
from .template import RefusalError, Template

_REMEDY = 'name a template that has it (data.chat_template = "builtin", or a file)'
# A template may pair calls and results by their order instead of their ids.
_CHECKED_ELSEWHERE = {"role", "content", "tool_call_id", "reasoning_content"}


def _refuse(field: str) -> InputError:
    return InputError(
        f"the chat template drops '{field}'; {_REMEDY}, or train without it by listing it in "
        "data.ignore_fields"
    )


def check_fields(template: Template, conversation: Conversation, text: str, notes: Notes) -> None:
    """A field is dropped if the rendering, `text`, is the same without it."""
    messages, variables = conversation.messages, conversation.variables

    def is_same(others: list[Message], other_variables: dict[str, Any]) -> bool:
        try:
            return template.render(others, other_variables) == text
        except RefusalError:
            return False

    def without(values: dict[str, Any], name: str) -> dict[str, Any]:
        return {key: value for key, value in values.items() if key != name}

    for name in variables:
        if name in ("tools", "documents") and is_same(messages, without(variables, name)):
            raise _refuse(name)
        if name not in template.source:
            notes.warn(f"the chat template does not use {brief(name)} of 'chat_template_kwargs'")
    for name in sorted({name for message in messages for name in message} - _CHECKED_ELSEWHERE):
        if name not in template.source or is_same([without(m, name) for m in messages], variables):
            if name == "tool_calls":
                raise _refuse(name)
            notes.warn(f"the chat template drops the field {brief(name)} of a message")
    single = [
        {**m, "tool_calls": m["tool_calls"][:1]} if "tool_calls" in m else m for m in messages
    ]
    if single != messages and is_same(single, variables):
        raise InputError(f"the chat template drops all but the first of 'tool_calls'; {_REMEDY}")
    if any("reasoning_content" in message for message in messages):
        none = is_same([without(m, "reasoning_content") for m in messages], variables)
        if none and "reasoning_content" in messages[-1]:
            raise _refuse("reasoning_content")
        if none or any(m.get("reasoning_content", "").strip() not in text for m in messages):
            notes.warn("the chat template drops the 'reasoning_content' of earlier turns")


def check_contents(conversation: Conversation, layout: Layout, text: str, notes: Notes) -> None:
    for index, message in enumerate(conversation.messages):
        role, content = message["role"], message["content"]
        if layout.has_content(index):
            thought = content.rpartition("</think>")[0].replace("<think>", "", 1).strip()
            if role == "assistant" and thought not in text:
                if index + 1 == len(conversation.messages):
                    raise InputError(
                        f"the chat template drops the reasoning before </think>; {_REMEDY}"
                    )
                notes.warn("the chat template drops the reasoning before </think> in earlier turns")
        elif "tool_calls" in message:
            notes.warn("the chat template drops the 'content' of a message with 'tool_calls'")
        elif role in ("system", "developer"):
            notes.warn(f"the chat template drops the 'system' prompt; {_REMEDY}")
        else:
            raise InputError(
                f"the chat template drops the 'content' of message {index + 1} ({role}); {_REMEDY}"
            )
