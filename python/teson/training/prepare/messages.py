"""Brings messages of every dialect into the form that chat templates expect."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from teson.common.problems import InputError, Notes, brief

from .files import check_value

Message = dict[str, Any]

MESSAGES_MAX = 4096
ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "model", "bot", "bard", "bing"), "assistant"),
    **dict.fromkeys(("function_call", "tool_call"), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "tool_response"), "tool"),
    "system": "system",
    "developer": "developer",
}
ROLE_FIELDS = ("role", "from")
CONTENT_FIELDS = ("content", "value", "text", "parts")
REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
WEIGHT_FIELDS = ("weight", "loss", "train", "training", "loss_mask", "loss_weight")


@dataclass
class Conversation:
    messages: list[Message]
    learned: list[bool]  # by message
    variables: dict[str, Any] = field(default_factory=dict)  # of the template, such as `tools`
    prompt: int = 0  # messages of the prompt, if the record is a prompt with its completion


class JsonText(str):
    """A tool's result that was an object: text to most templates, and the object to `tojson`."""


def is_message(value: object) -> bool:
    """Whether the value is meant as a message, be it a valid one or not."""
    if not isinstance(value, dict):
        return False
    role = value.get("role") or value.get("from")
    return isinstance(role, str) and role.lower() in ROLES


def parse_embedded(value: Any, name: str) -> Any:
    """Tables hold lists and objects as JSON in a string."""
    if not isinstance(value, str):
        return value
    try:
        parsed = json.loads(value)
    except (ValueError, RecursionError):
        raise InputError(
            f"expected JSON in '{name}', found {brief(value)}; write it with json.dumps"
        ) from None
    check_value(parsed)
    return parsed


def _pop_first(message: Message, names: tuple[str, ...]) -> Any:
    return next((message.pop(name) for name in names if name in message), None)


def _part_text(part: Any) -> str:
    text = part.get("text") if isinstance(part, dict) else part
    kind = part.get("type", part) if isinstance(part, dict) else part
    if text is None and kind == "text":  # LLaMA-Factory has "value", for images too.
        text = part.get("value")
    if isinstance(text, str):
        return text
    if kind == "text":
        raise InputError(f"expected a string in 'text' or 'value', found {brief(part)}; add it")
    raise InputError(
        f"expected text in 'content', found the part {brief(kind)}; "
        "only text can be trained on, so convert or remove the record"
    )


def _content_text(content: Any, role: str) -> str:
    if isinstance(content, str):
        return content
    is_parts = isinstance(content, list) and all(
        isinstance(part, dict) and part.get("type") == "text" for part in content
    )
    if role == "tool" and not (content and is_parts):
        return JsonText(json.dumps(content, ensure_ascii=False, default=str))
    if type(content) in (int, float):
        return str(content)
    return "".join(map(_part_text, content if isinstance(content, list) else [content]))


def _tool_call(call: Any) -> Message:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise InputError(f"expected a 'name' in each of 'tool_calls', found {brief(call)}; add it")
    if function is not call:
        return {**call, "function": {**function, "arguments": function.get("arguments") or {}}}
    arguments = call.get("arguments") or call.get("parameters") or call.get("args") or {}
    wrapped = {"type": "function", "function": {"name": call["name"], "arguments": arguments}}
    return {**wrapped, "id": call["id"]} if "id" in call else wrapped


def _is_learned(rest: Message, role: str, notes: Notes) -> bool:
    weight = _pop_first(rest, WEIGHT_FIELDS)
    if weight not in (None, 0, 1):
        raise InputError(
            f"expected a 'weight' of 0 or 1, found {brief(weight)}; a message is learned or "
            "masked, so round it, or list the field in data.ignore_fields"
        )
    if role != "assistant" and weight:
        notes.warn(f"'weight' on a {role} message is ignored: only the assistant's are learned")
    return role == "assistant" and weight != 0


def _normalize(raw: Any, ignored: frozenset[str], notes: Notes) -> tuple[Message, bool]:
    if not is_message(raw):
        raise InputError(
            "expected a message whose 'role' is system, developer, user, assistant or tool, "
            f"found {brief(raw)}; fix or remove the record"
        )
    rest = {k: v for k, v in raw.items() if v is not None and k.lower() not in ignored}
    written_role = (raw.get("role") or raw["from"]).lower()
    _pop_first(rest, ROLE_FIELDS)
    role = ROLES[written_role]
    content = _pop_first(rest, CONTENT_FIELDS)
    calls = rest.pop("tool_calls", None) or rest.pop("function_call", None)
    if written_role in ("function_call", "tool_call"):
        calls, content = content, None
    if content is None and not calls and not any(name in raw for name in CONTENT_FIELDS):
        raise InputError(f"expected 'content' in each message, found {brief(raw)}; add it")
    message: Message = {"role": role}
    message["content"] = "" if content is None else _content_text(content, role)
    if calls := calls and parse_embedded(calls, "tool_calls"):
        message["tool_calls"] = list(map(_tool_call, calls if isinstance(calls, list) else [calls]))
    if reasoning := _pop_first(rest, REASONING_FIELDS):
        message["reasoning_content"] = _content_text(reasoning, role)
    learned = _is_learned(rest, role, notes)
    if learned and not calls and not reasoning and not message["content"].strip():
        notes.warn("an empty answer is not learned")
        learned = False
    if role == "user" and not message["content"].strip():
        notes.warn("a user's message is empty")
    return {**{k: v for k, v in rest.items() if v not in ("", [])}, **message}, learned


def conversation_of(messages: list[Any], ignored: frozenset[str], notes: Notes) -> Conversation:
    if len(messages) > MESSAGES_MAX:
        raise InputError(
            f"{len(messages)} messages are more than the limit of {MESSAGES_MAX}; "
            "split the conversation"
        )
    pairs = [_normalize(message, ignored, notes) for message in messages]
    return Conversation([message for message, _ in pairs], [learned for _, learned in pairs])
