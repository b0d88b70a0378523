"""Recognises what a record holds: text, a conversation, or a prompt with its completion."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Union

from .messages import Conversation, conversation_of, is_message, parse_embedded
from .problems import InputError, Notes, brief

# teson/data/source_format.cpp knows these names too, to tell data sets from other files.
MESSAGE_FIELDS = ("messages", "conversations", "conversation")
PROMPT_FIELDS = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWER_FIELDS = ("output", "completion", "response", "solution", "answer")
_EMBEDDED_MESSAGES = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']""")

Record = dict[str, Any]


@dataclass
class Completion:
    """Plain text of which only the second part is learned."""

    prompt: str
    completion: str


Sample = Union[str, Conversation, Completion]


def _first(names: tuple[str, ...], fields: Collection[str]) -> str:
    return next((name for name in names if name in fields), "")


def _structured_fields(fields: Collection[str]) -> tuple[str, ...]:
    """The field of the messages, or those of prompt and answer, or none."""
    if messages := _first(MESSAGE_FIELDS, fields):
        return (messages,)
    pair = _first(PROMPT_FIELDS, fields), _first(ANSWER_FIELDS, fields)
    return pair if all(pair) else ()


def _holds_messages(value: Any) -> bool:
    if isinstance(value, str):
        return bool(_EMBEDDED_MESSAGES.match(value))
    return isinstance(value, list) and any(map(is_message, value))


def _pop_text(record: Record, name: str) -> str:
    value = record.pop(name, None)
    if value is None:
        return ""
    if type(value) not in (str, int, float):
        raise InputError(
            f"expected text in '{name}', found {brief(value)}; convert it, name another field "
            "(data.text_field), or list it in data.ignore_fields"
        )
    return str(value)


def _pop_list(record: Record, name: str) -> list[Any]:
    value = parse_embedded(record.pop(name, None) or [], name) or []
    if not isinstance(value, list):
        raise InputError(f"expected a list in '{name}', found {brief(value)}; fix the record")
    return value


def _names(fields: Collection[str]) -> str:
    return ", ".join(map(brief, list(fields)[:12])) + (", …" if len(fields) > 12 else "")


class Forms:
    """Turns records into samples. The names of fields are matched in any case."""

    def __init__(self, text_field: str, ignored: Collection[str], notes: Notes) -> None:
        self._written_field, self._field = text_field, text_field.lower()
        self._ignored = frozenset(name.lower() for name in ignored)
        self._notes = notes
        self.has_seen_text_field = False

    def recognises(self, names: Collection[str]) -> bool:
        fields = {name.lower() for name in names} - self._ignored
        return self._field in fields or "text" in fields or bool(_structured_fields(fields))

    def unwrap(self, value: Any) -> list[Any]:
        """The records in a wrapper such as {"data": […]}, or else the value itself."""
        if isinstance(value, dict):
            if self._written_field in value:
                return [value]
            lists = [part for part in value.values() if self._is_list_of_records(part)]
            if len(lists) == 1 and not self.recognises(
                [name for name in value if value[name] is not lists[0]]
            ):
                return list(lists[0])
        return [value]

    def sample_of(self, value: Any) -> Sample:
        if isinstance(value, (str, list)):
            value = {"text" if isinstance(value, str) else "messages": value}
        if not isinstance(value, dict):
            raise InputError(f"expected a JSON object, found {brief(value)}; remove it")
        record = {k.lower(): v for k, v in value.items() if k.lower() not in self._ignored}
        if self._field in record:
            self.has_seen_text_field = True
            record[self._field] = value.get(self._written_field, record[self._field])
        fields = self._choose_fields(record)
        if len(fields) == 2:
            sample, form = self._pair(record, fields[0], fields[1])
        else:
            sample, form = self._single(record, fields[0])
        if record and not isinstance(sample, str):
            form += f"; not used: {_names(record)}"
        self._notes.found(form)
        return sample

    def _is_list_of_records(self, value: Any) -> bool:
        first = value[0] if isinstance(value, list) and value else None
        return isinstance(first, dict) and not is_message(first) and self.recognises(first)

    def _choose_fields(self, record: Record) -> tuple[str, ...]:
        if self._field in record and self._field not in ("text", *MESSAGE_FIELDS):
            return (self._field,)
        # In a table that mixes forms, the columns of the other forms are empty.
        filled = [name for name, value in record.items() if value not in (None, "", [])]
        for fields in (filled, list(record)):
            if self._field in fields:
                return (self._field,)
            if structured := _structured_fields(fields):
                return structured
            if "text" in fields:
                return ("text",)
        chats = tuple(name for name, value in record.items() if _holds_messages(value))
        if len(chats) == 1:
            return chats
        raise InputError(
            f"expected a member '{self._written_field}', found {_names(record) or 'none'}; name "
            "the member that holds the text or the messages (data.text_field), or call the "
            "members of a pair 'prompt' and 'response'"
        )

    def _single(self, record: Record, name: str) -> tuple[Sample, str]:
        value = record[name]
        if isinstance(value, list) or (name in MESSAGE_FIELDS and _holds_messages(value)):
            return self._messages(record, name)
        if _holds_messages(value):
            # A web page may begin in the same way.
            try:
                if _holds_messages(parse_embedded(value, name)):
                    return self._messages(dict(record), name)
            except InputError as error:
                self._notes.warn(
                    f"'{name}' looks like messages but is learned as text: "
                    + str(error).split(", found")[0]
                )
        elif value and name in MESSAGE_FIELDS:
            self._notes.warn(f"'{name}' is no list of messages, so all of it is learned as text")
        text = _pop_text(record, name)
        if others := _structured_fields([other for other in record if record[other]]):
            self._notes.warn(
                f"all of '{name}' is learned as text; to learn only the answers from "
                f'{_names(others)}, set data.ignore_fields = ["{name}"]'
            )
        return text, f"text in '{name}'"

    def _messages(self, record: Record, name: str) -> tuple[Sample, str]:
        messages = _pop_list(record, name)
        shared = any(isinstance(message, dict) and "from" in message for message in messages)
        form = f"{'ShareGPT' if shared else 'OpenAI'} conversations in '{name}'"
        return self._conversation(record, messages), form

    def _pair(self, record: Record, first: str, second: str) -> tuple[Sample, str]:
        where = f"in '{first}' and '{second}'"
        is_chat = any(record.get(name) for name in ("system", "system_prompt", "history", "tools"))
        is_chat = is_chat or _holds_messages(record[first]) or _holds_messages(record[second])
        if (first, second) == ("prompt", "completion") and not is_chat:
            completion = Completion(_pop_text(record, first), _pop_text(record, second))
            return completion, f"completions {where}, joined without a chat template"
        history = self._history(record)
        if _holds_messages(record[first]):
            # Answers inside a prompt are context.
            prompt = [
                {**message, "weight": 0} if is_message(message) else message
                for message in _pop_list(record, first)
            ]
        else:
            parts = [_pop_text(record, name) for name in (first, "input", "context")]
            prompt = [{"role": "user", "content": "\n\n".join(filter(str.strip, parts))}]
        if _holds_messages(record[second]):
            answer = _pop_list(record, second)
        else:
            answer = [{"role": "assistant", "content": _pop_text(record, second)}]
        form = "Alpaca instructions" if first == "instruction" else "questions and answers"
        return self._conversation(record, history + prompt + answer), f"{form} {where}"

    @staticmethod
    def _history(record: Record) -> list[Any]:
        messages = []
        for turn in _pop_list(record, "history"):
            if isinstance(turn, list) and len(turn) == 2:
                messages += [{"role": r, "content": c} for r, c in zip(("user", "assistant"), turn)]
            else:
                messages.append(turn)
        return messages

    def _conversation(self, record: Record, messages: list[Any]) -> Conversation:
        conversation = conversation_of(messages, self._ignored, self._notes)
        for name in ("system", "system_prompt"):
            system = {"role": "system", "content": _pop_text(record, name)}
            if system["content"].strip() and conversation.messages[:1] != [system]:
                conversation.messages.insert(0, system)
                conversation.learned.insert(0, False)
        name = "chat_template_kwargs"
        variables = parse_embedded(record.pop(name, None) or {}, name)
        if not isinstance(variables, dict):
            raise InputError(f"expected an object in '{name}', found {brief(variables)}; fix it")
        conversation.variables = dict(variables)
        if tools := _pop_list(record, "tools") + _pop_list(record, "functions"):
            conversation.variables["tools"] = [parse_embedded(tool, "tools") for tool in tools]
        if isinstance(record.get("documents"), list) and record["documents"]:
            conversation.variables["documents"] = record.pop("documents")
        return conversation
