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

from .messages import JsonText, Message
from .problems import InputError

# Stands at both ends of a {% generation %} block. No valid text has a lone surrogate.
GENERATION = "\ud800"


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
    if isinstance(value, JsonText):
        value = json.loads(value)
    return json.dumps(value, ensure_ascii=ensure_ascii, **options)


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
        if tuple(int(part) for part in jinja2.__version__.split(".")[:3]) < (3, 1, 6):
            raise ImportError("older versions have holes in the sandbox", name="jinja2>=3.1.6")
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
        self.calls_need_null_content = False
        try:
            tree = environment.parse(source)
            _refuse_private([reference.attr for reference in tree.find_all(nodes.NSRef)])
            self._template = environment.from_string(tree)
        except (jinja2.TemplateError, RecursionError, SyntaxError) as error:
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
        try:
            return self._template.render(variables, messages=aliased, add_generation_prompt=prompt)
        except MemoryError:
            raise
        except Exception as error:  # a template can raise any of Python's errors
            raise InputError(
                f"the chat template refuses this conversation: {str(error)[:200]}; "
                "fix or remove the record, or name another template (data.chat_template)"
            ) from None
