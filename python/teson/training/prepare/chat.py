"""Turns conversations into marked text, in the format of one model."""

from __future__ import annotations

import dataclasses
import datetime
import json
import pathlib
from typing import Any

from teson.common.problems import InputError, Notes

from . import dropped, probes
from .answers import Layout
from .forms import Completion
from .marked_text import SpecialTokens, any_of
from .masks import Masks
from .messages import Conversation, Message, parse_embedded
from .template import GENERATION, Template


@dataclasses.dataclass
class Rules:
    """The members of CorpusOptions (teson/data/corpus.h) that bear on conversations."""

    parse_special_tokens: bool = False
    assistant_only_loss: bool = True
    frozen_head: bool = False


def _builtin_source(settings: dict[str, Any], special: SpecialTokens, rules: Rules) -> str:
    """ChatML if the model has its tokens and can learn them; else plain headers and EOS."""
    marks = ("<|im_start|>", "<|im_end|>")
    if not all(mark in special for mark in marks) or (
        rules.frozen_head and marks[1] not in settings["stop_tokens"]
    ):
        marks = ("### ", settings["named_tokens"]["eos_token"])
    values = zip(("text_begins", "turn_begins", "turn_ends"), (settings["begin"], *marks))
    head = "".join(f"{{%- set {k} = {json.dumps(v, ensure_ascii=False)} %}}\n" for k, v in values)
    return head + pathlib.Path(__file__).with_name("builtin.jinja").read_text(encoding="utf-8")


def _with_arguments_for(template: Template, call: Message) -> Message:
    arguments = call["function"]["arguments"]
    if not template.takes_text_arguments:
        arguments = parse_embedded(arguments, "arguments")
    elif template.needs_text_arguments and not isinstance(arguments, str):
        arguments = json.dumps(arguments, ensure_ascii=False, default=str)
    return {**call, "function": {**call["function"], "arguments": arguments}}


class ChatFormat:
    """`settings` is what TokenizerConfig::chat_format writes."""

    def __init__(self, settings: dict[str, Any], rules: Rules) -> None:
        self._special, self._rules = SpecialTokens(settings["special_tokens"]), rules
        self._begin, self._end = settings["begin"], settings["named_tokens"]["eos_token"]
        sources = settings["templates"]
        self._builtin = "" if sources else _builtin_source(settings, self._special, rules)
        date = datetime.date.fromisoformat(settings["date"])
        source = sources.get("default", self._builtin)
        if not source:
            raise InputError("no chat template is called 'default'; name one (data.chat_template)")
        self._plain = self._with_tools = Template(source, settings["named_tokens"], date)
        if "tool_use" in sources:
            self._with_tools = Template(sources["tool_use"], settings["named_tokens"], date)
        probes.adapt_to(self._with_tools)
        # A model's configuration may not list the tokens that end an answer and a call.
        self._ends = probes.TurnEnds(
            self._plain, self._with_tools, self._special, settings["stop_tokens"]
        )
        self._stop = any_of(self._ends.stops)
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
        if not any(sample.learned) and (self._rules.assistant_only_loss or not sample.messages):
            return b""
        template = self._with_tools if "tools" in sample.variables else self._plain
        messages = [self._adapt(message, template) for message in sample.messages]
        messages, variables = self._escape([messages, sample.variables], notes)
        sample = dataclasses.replace(sample, messages=messages, variables=variables)
        rendered = template.render(messages, variables)
        dropped.check_fields(template, sample, rendered, notes)
        text = rendered.replace(GENERATION, "")
        layout = Layout(template, sample, text)
        dropped.check_contents(sample, layout, text, notes)
        masks = Masks(template, sample, rendered, layout, self._stop)
        missing = self._ends.missing["tool_calls" in messages[-1]] if sample.learned[-1] else ""
        if self._rules.assistant_only_loss:
            spans = masks.of_answers(self._special.pattern)
            if layout.has_unprompted_reasoning:
                notes.warn(
                    "the chat template has thinking switched off, so the reasoning is not learned; "
                    'add "chat_template_kwargs": {"enable_thinking": true} to the record'
                )
            if missing and spans and not self._stop.search(text, *spans[-1]):
                spans.append((len(text), len(text := text + missing)))
            stops = [self._stop.findall(text, *span) for span in spans]
            learns_to_stop = all(stops[-1:]) or (any(stops) and not sample.learned[-1])
        else:
            spans = masks.of_all_tokens(self._special.pattern)
            stops = [self._stop.findall(text, *span) for span in spans]
            learns_to_stop = any(stops) and not missing
        self.learned_stops.update(*stops)
        if spans and not learns_to_stop:
            notes.warn(
                "the chat template ends an answer without a stop token, so the model does not "
                "learn to stop; add eos_token to a copy of it (data.chat_template)"
            )
        self.added_template = self._builtin
        return self._special.mark(text, spans) if spans else b""

    def _adapt(self, message: Message, template: Template) -> Message:
        if message["role"] == "developer" and "developer" not in template.source:
            return {**message, "role": "system"}
        if "tool_calls" in message:
            calls = [_with_arguments_for(self._with_tools, call) for call in message["tool_calls"]]
            return {**message, "tool_calls": calls}
        return message

    def _escape(self, value: Any, notes: Notes) -> Any:
        if self._rules.parse_special_tokens:
            return value
        found: list[str] = []
        value = self._special.escape(value, found)
        if found:
            notes.warn(
                f"'{found[0]}' is learned as ordinary text; to read such names as special "
                "tokens, set data.parse_special_tokens = true"
            )
        return value
