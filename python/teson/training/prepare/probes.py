"""Learns a chat template's conventions from how it renders a few short conversations."""

from __future__ import annotations

import os.path

from .marked_text import SpecialTokens, any_of
from .messages import Message
from .template import GENERATION, RefusalError, Template

_QUESTION = {"role": "user", "content": "?"}
_ANSWER = {"role": "assistant", "content": "probe"}
_NEXT_QUESTION = {"role": "user", "content": "sequel"}
_RESULT = {"role": "tool", "content": "sequel", "tool_call_id": "123456789"}


def _render(template: Template, *messages: Message) -> str:
    try:
        return template.render([_QUESTION, *messages], {}).replace(GENERATION, "")
    except RefusalError:
        return ""


def _calling(arguments: object, content: str | None = "", count: int = 1) -> Message:
    function = {"name": "f", "arguments": arguments}
    call = {"id": "123456789", "type": "function", "function": function}
    return {"role": "assistant", "content": content, "tool_calls": [call] * count}


def adapt_to(template: Template) -> None:
    """Notes in the template which form of messages it needs."""

    def shows(message: Message, text: str = "probe") -> bool:
        return text in _render(template, message)

    # Those of some vision models read only a list of parts.
    if not shows(_ANSWER):
        parts = {**_ANSWER, "content": [{"type": "text", "text": "probe"}]}
        template.needs_parts = shows(parts) and not shows(parts, "'probe'")
    # DeepSeek's renders calls only in a message whose content is null.
    if not shows(_calling("probe")):
        template.calls_need_null_content = shows(_calling("probe", None))
    # OpenAI writes a call's arguments as JSON in a string, which most templates would quote.
    template.takes_text_arguments = shows(_calling('{"a":  1}'), '{"a":  1}')
    if template.takes_text_arguments:
        template.needs_text_arguments = not shows(_calling({"probe": 1}))


class TurnEnds:
    """How a template ends an answer, and how it ends a tool call."""

    def __init__(
        self, plain: Template, with_tools: Template, special: SpecialTokens, named: list[str]
    ) -> None:
        arguments = '{"probe": 1}' if with_tools.needs_text_arguments else {"probe": 1}
        # A token between the reasoning, text and calls of one answer cannot end it.
        inside = "".join(
            _render(with_tools, answer).partition("probe")[2].rpartition("probe")[0]
            for answer in (
                {**_ANSWER, "reasoning_content": "probe"},
                _calling(arguments, "probe"),
                _calling(arguments, count=2),
            )
        )
        self.stops = list(named)
        # By whether the answer has calls: the stop token that only a following turn would bring.
        self.missing = {False: "", True: ""}
        for calls, template, answer, sequel in (
            (False, plain, _ANSWER, _NEXT_QUESTION),
            (True, with_tools, _calling(arguments), _RESULT),
        ):
            last = _render(template, answer).partition("probe")[2]
            earlier = _render(template, answer, sequel).partition("probe")[2].partition("sequel")[0]
            stop = any_of(self.stops)
            if found := stop.search(earlier):
                if earlier.startswith(last):
                    self.missing[calls] = earlier[len(last) : found.end()]
                continue
            # Phi-3 adds its EOS to the whole text, after the token that ends every turn.
            ends = special.pattern.findall(os.path.commonprefix([last, earlier]))
            ends = ends or special.pattern.findall(last)
            if not any(map(stop.fullmatch, ends)):
                ends = [end for end in ends if end not in inside]
                self.stops += ends[-1:] if calls else ends[:1]
