"""Renders a chat template in Jinja's sandbox, with the settings that `transformers` uses."""

from __future__ import annotations

import datetime
import json
from typing import Any, NoReturn

import jinja2
from jinja2 import nodes
from jinja2.ext import Extension
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from teson.common.problems import InputError, abridged, require_version

from . import limits
from .messages import JsonText, Message

# Stands at both ends of a {% generation %} block. No valid text has a lone surrogate.
GENERATION = "\ud800"
# Stands at both ends of a message's content, to find it in the output.
EDGE = "\ud803"


class RefusalError(InputError):
    """The template has raised an error for a conversation."""


class _GenerationTag(Extension):
    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: Parser) -> list[nodes.Node]:
        next(parser.stream)
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        begin, end = (nodes.Output([nodes.TemplateData(GENERATION)]) for _ in range(2))
        return [begin, nodes.Scope(body), end]


def _raise(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)


def _to_json(value: object, ensure_ascii: bool = False, **options: Any) -> str:
    edge = ""
    if isinstance(value, JsonText):
        edge, value = EDGE * (EDGE in value), json.loads(value.replace(EDGE, ""))
    return edge + json.dumps(value, ensure_ascii=ensure_ascii, **options) + edge


def _refuse_private(names: list[Any]) -> None:
    """Python would call an attribute such as __html__ of a namespace outside the sandbox."""
    for name in names:
        if str(name).startswith("_"):
            _raise(f"a namespace may not have the private attribute {name!r}")


def _namespace(*pairs: Any, **values: Any) -> jinja2.utils.Namespace:
    attributes = dict(*pairs, **values)
    _refuse_private(list(attributes))
    return jinja2.utils.Namespace(attributes)


class Template:
    def __init__(self, source: str, tokens: dict[str, str], date: datetime.date) -> None:
        """`tokens` holds bos_token and its like. `date` is what the template takes for today."""
        require_version("jinja2", "3.1.6")  # Older versions have holes in the sandbox.
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True,
            lstrip_blocks=True,
            extensions=[_GenerationTag, "jinja2.ext.loopcontrols"],
        )
        environment.filters["tojson"] = _to_json
        environment.globals.update(
            tokens,
            tools=None,
            documents=None,
            dict=lambda *pairs, **values: dict(*pairs, **values),
            namespace=_namespace,
            raise_exception=_raise,
            strftime_now=date.strftime,
        )
        self.source = source
        # See probes.adapt_to.
        self.needs_parts = self.calls_need_null_content = False
        self.takes_text_arguments = self.needs_text_arguments = False
        try:
            with limits.limited(len(source)):  # Jinja computes constant expressions here
                tree = environment.parse(source)
                _refuse_private([reference.attr for reference in tree.find_all(nodes.NSRef)])
                self._template = environment.from_string(tree)
        except (jinja2.TemplateError, RecursionError, SyntaxError, ValueError) as error:
            line = f" in line {error.lineno}" if hasattr(error, "lineno") else ""
            raise InputError(
                f"the chat template is not valid{line}: {error}; "
                "fix it, or name another one (data.chat_template)"
            ) from None
        # Jinja copies the globals for each rendering, which is slow for its ChainMap.
        self._template.globals = dict(self._template.globals)

    def render(
        self, messages: list[Message], variables: dict[str, Any], *, prompt: bool = False
    ) -> str:
        """With `prompt`, the text ends where the assistant's next answer begins."""
        aliased = [
            {**m, "thinking": m["reasoning_content"]} if "reasoning_content" in m else m
            for m in messages
        ]
        if self.calls_need_null_content:
            aliased = [
                {**m, "content": None} if "tool_calls" in m and not m["content"] else m
                for m in aliased
            ]
        if self.needs_parts:
            aliased = [{**m, "content": [{"type": "text", "text": m["content"]}]} for m in aliased]
        size = len(repr([messages, variables]))
        with limits.limited(size, len(messages)):
            try:
                text = self._template.render(
                    variables, messages=aliased, add_generation_prompt=prompt
                )
            except MemoryError:
                raise
            except Exception as error:  # a template can raise any of Python's errors
                raise RefusalError(
                    f"the chat template refuses this conversation: {abridged(error)}; "
                    "fix or remove the record, or name another template (data.chat_template)"
                ) from None
        limits.check_output(text, size)
        return text
