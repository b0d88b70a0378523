"""Recognises what a record holds: text, a conversation, or a prompt with its completion."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from teson.common.problems import InputError, Notes, brief

from .messages import REASONING_FIELDS, Conversation, conversation_of, is_message, parse_embedded

# teson/data/source_format.cpp knows these names too, to tell data sets from other files.
MESSAGE_FIELDS = ("messages", "conversations", "conversation")
PROMPT_FIELDS = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWER_FIELDS = ("output", "completion", "response", "solution", "answer")
WRAPPER_FIELDS = ("data", "train", "rows", "records", "examples", "instances", "items", "samples")
# Beside a wrapper's list, these belong to each of its records.
_SHARED_FIELDS = ("instruction", "system", "system_prompt")
# These say what to learn, even of a plain text. teson/data/json_lines.cpp knows them too.
_TARGET_FIELDS = {
    *("input_ids", "labels", "loss_mask", "completion_mask", "assistant_masks"),
    *("chosen", "rejected", "kto_tag"),
}
# Unlike an id or a source, these change what a record means.
_ESSENTIAL_FIELDS = {
    *_TARGET_FIELDS,
    *("chosen_response", "rejected_response", "completions", "history", "tools"),
    *("image", "images", "audio", "audios", "video", "videos"),
    *ANSWER_FIELDS,
    *REASONING_FIELDS,
    "input",
    "context",
    "choices",
    "options",
    "label",
    "weight",
    "system",
    "systeminstruction",
}
_EMBEDDED_MESSAGES = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']""")
# Chinese, Japanese and Thai have no spaces, so each pair of their characters counts as a word.
_WORD = re.compile(r"[\u0e00-\u0e7f\u3040-\u9fff]{2}|[^\s\u0e00-\u0e7f\u3040-\u9fff]+")
_PROSE_WORDS_MIN = 4

Record = dict[str, Any]


@dataclass
class Completion:
    """Plain text of which only the second part is learned."""

    prompt: str
    completion: str


Sample = str | Conversation | Completion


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


def _pop_text(record: Record, name: str, types: tuple[type, ...] = (str, int, float)) -> str:
    value = record.pop(name, None)
    if value is None:
        return ""
    if type(value) not in types:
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


def _messages_of(turn: Any) -> list[Any]:
    """A turn is a message, or a question with its answer."""
    if isinstance(turn, dict) and len(turn) == 2 and len(pair := _structured_fields(turn)) == 2:
        turn = [turn[name] for name in pair]
    if isinstance(turn, list) and len(turn) == 2:
        return [{"role": "user", "content": turn[0]}, {"role": "assistant", "content": turn[1]}]
    return [turn]


def _names(fields: Collection[str]) -> str:
    return ", ".join(map(brief, list(fields)[:12])) + (", …" if len(fields) > 12 else "")


def _is_prose(value: Any) -> bool:
    """Unlike an id, a category or a score, prose may be what a question refers to."""
    if isinstance(value, (list, dict)):
        return any(map(_is_prose, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str) and len(_WORD.findall(value[:1000])) >= _PROSE_WORDS_MIN


def _lost_fields(unread: Record, sample: Sample) -> list[str]:
    """The unread fields that may change the record's meaning. One that repeats a part of the
    sample, as a `prompt` beside the messages does, loses nothing."""
    if isinstance(sample, str):
        return [name for name, value in unread.items() if _is_essential(name, value)]
    if isinstance(sample, Completion):
        texts = [sample.prompt, sample.completion]
    else:
        texts = [message["content"] for message in sample.messages]
    return [
        name
        for name, value in unread.items()
        if (_is_essential(name, value) or _is_prose(value))
        and not (isinstance(value, str) and any(value.strip() in text for text in texts))
    ]


def _is_essential(name: str, value: Any) -> bool:
    return name in _ESSENTIAL_FIELDS and value not in (None, "", [])


class Forms:
    """Turns records into samples. The names of fields are matched in any case."""

    def __init__(self, text_field: str, ignored: Collection[str], notes: Notes) -> None:
        self._written_field, self._field = text_field, text_field.lower()
        self._named = tuple(name.strip() for name in self._field.split("->", 1))
        self._ignored = frozenset(name.lower() for name in ignored)
        self._notes = notes
        self.has_seen_text_field = False

    def recognises(self, names: Collection[str]) -> bool:
        fields = {name.lower() for name in names} - self._ignored
        return (
            fields.issuperset(self._named) or "text" in fields or bool(_structured_fields(fields))
        )

    def unwrap(self, value: Any) -> list[Any]:
        """The records in a wrapper such as {"data": […]}, or else the value itself.

        Self-Instruct's format has one instruction beside its instances, and each gets it."""
        if isinstance(value, dict) and not self.recognises(value):
            name = _first(WRAPPER_FIELDS, value)
            if isinstance(value.get(name), list) and not _holds_messages(value[name]):
                return self._records_in(value, name)
        return [value]

    def _records_in(self, wrapper: Record, name: str) -> list[Any]:
        others = [key for key in wrapper if key != name and key.lower() not in self._ignored]
        shared = {key.lower(): wrapper[key] for key in others if key.lower() in _SHARED_FIELDS}
        if unread := [key for key in others if key.lower() not in shared]:
            # A description or a licence belongs to the file, and not to its records.
            loses = any(_is_essential(key.lower(), wrapper[key]) for key in unread)
            (self._notes.lose if loses else self._notes.warn)(
                f"only '{name}' is read, not {_names(unread)} beside it; copy what the model "
                "needs into each record, and list the rest in data.ignore_fields"
            )
        return [shared | each if isinstance(each, dict) else each for each in wrapper[name]]

    def sample_of(self, value: Any) -> Sample:
        if isinstance(value, (str, list)):
            value = {"text" if isinstance(value, str) else "messages": value}
        if not isinstance(value, dict):
            raise InputError(f"expected a JSON object, found {brief(value)}; remove it")
        record = {k.lower(): v for k, v in value.items() if k.lower() not in self._ignored}
        self.has_seen_text_field |= all(name in record for name in self._named)
        if self._field in record:
            record[self._field] = value.get(self._written_field, record[self._field])
        fields = self._choose_fields(record)
        if len(fields) == 2:
            sample, form = self._pair(record, fields[0], fields[1])
        else:
            sample, form = self._single(record, fields[0])
        if isinstance(sample, str) and fields == ("text",):
            record = {name: value for name, value in record.items() if name in _TARGET_FIELDS}
        if record:
            form += f"; not used: {_names(record)}"
            if lost := _lost_fields(record, sample):
                self._notes.lose(
                    f"{_names(lost)} would not be learned, which may change what the record means; "
                    "merge that into the fields that are, or list it in data.ignore_fields"
                )
        self._notes.found(form)
        return sample

    def _choose_fields(self, record: Record) -> tuple[str, ...]:
        if set(self._named) <= set(record) and self._field not in ("text", *MESSAGE_FIELDS):
            return self._named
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
            "the member that holds the text or the messages (data.text_field), or the two of a "
            'pair (data.text_field = "PROMPT -> ANSWER")'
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
        text = _pop_text(record, name, (str,))
        if others := _structured_fields([other for other in record if record[other]]):
            self._notes.warn(
                f"all of '{name}' is learned as text; to learn only the answers from "
                f'{_names(others)}, set data.ignore_fields = ["{name}"]'
            )
        return text, f"text in '{name}'"

    def _messages(self, record: Record, name: str) -> tuple[Sample, str]:
        messages = [message for turn in _pop_list(record, name) for message in _messages_of(turn)]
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
        history = [
            message for turn in _pop_list(record, "history") for message in _messages_of(turn)
        ]
        if _holds_messages(record[first]):
            # Answers inside a prompt are context.
            prompt = [
                {**message, "weight": 0} if is_message(message) else message
                for message in _pop_list(record, first)
            ]
        else:
            more = [name for name in ("input", "context", "question") if name != second]
            parts = [_pop_text(record, name) for name in (first, *more)]
            prompt = [{"role": "user", "content": "\n\n".join(filter(str.strip, parts))}]
        if _holds_messages(record[second]):
            answer = _pop_list(record, second)
        else:
            answer = [{"role": "assistant", "content": _pop_text(record, second)}]
        form = "Alpaca instructions" if first == "instruction" else "questions and answers"
        conversation = self._conversation(record, history + prompt + answer)
        if (first, second) == ("prompt", "completion"):
            conversation.prompt = len(conversation.messages) - len(answer)
        return conversation, f"{form} {where}"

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
        functions = [{"type": "function", "function": f} for f in _pop_list(record, "functions")]
        if tools := _pop_list(record, "tools") + functions:
            if any("<tools>" in message["content"] for message in conversation.messages[:1]):
                self._notes.warn(
                    "the system prompt lists the tools already; to have them once, "
                    'set data.ignore_fields = ["tools"]'
                )
            conversation.variables["tools"] = [parse_embedded(tool, "tools") for tool in tools]
        if isinstance(record.get("documents"), list) and record["documents"]:
            conversation.variables["documents"] = record.pop("documents")
        return conversation
