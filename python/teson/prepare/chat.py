"""Turns conversations into marked text, in the format of one model."""

from __future__ import annotations

import datetime
import itertools
import json
import pathlib
from typing import Any

from . import dropped
from .answers import Layout, Span
from .forms import Completion
from .marked_text import SpecialTokens, any_of
from .messages import Conversation, Message, parse_embedded
from .problems import InputError, Notes
from .template import GENERATION, Template

_QUESTION = {"role": "user", "content": "?"}


def _builtin_source(begin: str, end: str, special: SpecialTokens) -> str:
    """ChatML if the tokenizer has its tokens; else plain headers, and EOS ends each turn."""
    marks = ("<|im_start|>", "<|im_end|>")
    if not all(mark in special for mark in marks):
        marks = ("### ", end)
    values = zip(("text_begins", "turn_begins", "turn_ends"), (begin, *marks))
    head = "".join(f"{{%- set {k} = {json.dumps(v, ensure_ascii=False)} %}}\n" for k, v in values)
    return head + pathlib.Path(__file__).with_name("builtin.jinja").read_text(encoding="utf-8")


def _probe(template: Template, answer: Message) -> str:
    try:
        return template.render([_QUESTION, {"role": "assistant", **answer}], {})
    except InputError:
        return ""


def _probe_call(template: Template, arguments: object, content: str | None = "") -> str:
    call = {
        "id": "123456789",
        "type": "function",
        "function": {"name": "f", "arguments": arguments},
    }
    return _probe(template, {"content": content, "tool_calls": [call]})


def _with_parsed_arguments(call: Message) -> Message:
    arguments = parse_embedded(call["function"]["arguments"], "arguments")
    return {**call, "function": {**call["function"], "arguments": arguments}}


class ChatFormat:
    """`settings` is what TokenizerConfig::chat_format writes."""

    def __init__(self, settings: dict[str, Any], *, parse_special_tokens: bool) -> None:
        self._special = SpecialTokens(settings["special_tokens"])
        self._parses_special = parse_special_tokens
        self._begin, self._end = settings["begin"], settings["named_tokens"]["eos_token"]
        sources = settings["templates"]
        self._builtin = "" if sources else _builtin_source(self._begin, self._end, self._special)
        date = datetime.date.fromisoformat(settings["date"])
        source = sources.get("default", self._builtin)
        if not source:
            raise InputError("no chat template is called 'default'; name one (data.chat_template)")
        self._plain = self._with_tools = Template(source, settings["named_tokens"], date)
        if "tool_use" in sources:
            self._with_tools = Template(sources["tool_use"], settings["named_tokens"], date)
        # DeepSeek's template renders calls only in a message whose content is null.
        self._with_tools.calls_need_null_content = "probe" not in _probe_call(
            self._with_tools, "probe"
        ) and "probe" in _probe_call(self._with_tools, "probe", None)
        # OpenAI writes a call's arguments as JSON in a string, which most templates would quote.
        self._text_arguments = '{"a":  1}' in _probe_call(self._with_tools, '{"a":  1}')
        # A model's configuration may not list the tokens that end an answer and a call.
        answer = _probe(self._plain, {"content": "probe"}).partition("probe")[2]
        call = _probe_call(self._with_tools, {"probe": 1}).partition("probe")[2]
        ends = self._special.pattern.findall(answer)[:1]
        if not any(end in call for end in ends):
            ends += self._special.pattern.findall(call)[-1:]
        self._stop = any_of([*settings["stop_tokens"], *ends])
        # What a model that is trained on the rendered samples must be given to chat.
        self.added_template = ""
        self.learned_stops: set[str] = set()

    def prompt(self, question: str) -> bytes:
        message = {"role": "user", "content": self._special.escape(question, [])}
        text = self._plain.render([message], {}, prompt=True)
        return self._special.mark(text.replace(GENERATION, ""), [])

    def completion(self, sample: Completion, notes: Notes) -> bytes:
        """Empty if there is nothing to learn."""
        prompt, completion = self._escape([sample.prompt, sample.completion], notes)
        if not completion.strip():
            return b""
        prompt = self._begin + prompt.removeprefix(self._begin)
        text = prompt + completion.removesuffix(self._end) + self._end
        self.learned_stops.add(self._end)
        return self._special.mark(text, [(len(prompt), len(text))])

    def conversation(self, sample: Conversation, notes: Notes) -> bytes:
        """Empty if there is nothing to learn."""
        if not any(sample.learned):
            return b""
        template = self._with_tools if "tools" in sample.variables else self._plain
        messages = [self._adapt(message, template) for message in sample.messages]
        messages, variables = self._escape([messages, sample.variables], notes)
        sample = Conversation(messages, sample.learned, variables)
        rendered = template.render(messages, variables)
        dropped.check_fields(template, sample, rendered, notes)
        text = rendered.replace(GENERATION, "")
        layout = Layout(template, sample, text)
        dropped.check_contents(sample, layout, text, notes)
        spans = self._learned_spans(sample, layout, rendered)
        for begin, end in spans:
            stops = self._stop.findall(text, begin, end)[-1:]
            self.learned_stops.update(stops)
            if not stops:
                notes.warn(
                    "the chat template ends an answer without a stop token, so the model does not "
                    "learn to stop; add eos_token to a copy of it (data.chat_template)"
                )
        self.added_template = self._builtin
        return self._special.mark(text, spans) if spans else b""

    def _learned_spans(self, sample: Conversation, layout: Layout, rendered: str) -> list[Span]:
        def answers(*, learned: bool) -> list[Span]:
            return [
                layout.answer(index, self._stop)
                for index, message in enumerate(sample.messages)
                if message["role"] == "assistant" and sample.learned[index] == learned
            ]

        if GENERATION not in rendered:
            return answers(learned=True)
        edges = list(itertools.accumulate(map(len, rendered.split(GENERATION))))
        masked = answers(learned=False)
        return [
            (begin, end)
            for begin, end in zip(edges[::2], edges[1::2])
            if not any(begin < last and first < end for first, last in masked)
        ]

    def _adapt(self, message: Message, template: Template) -> Message:
        if message["role"] == "developer" and "developer" not in template.source:
            return {**message, "role": "system"}
        if "tool_calls" in message and not self._text_arguments:
            return {**message, "tool_calls": [*map(_with_parsed_arguments, message["tool_calls"])]}
        return message

    def _escape(self, value: Any, notes: Notes) -> Any:
        if self._parses_special:
            return value
        found: list[str] = []
        value = self._special.escape(value, found)
        if found:
            notes.warn(
                f"'{found[0]}' is learned as ordinary text; to read such names as special "
                "tokens, set data.parse_special_tokens = true"
            )
        return value
