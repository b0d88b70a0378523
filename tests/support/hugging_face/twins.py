"""Compares our loss masks with those of the chat templates that TRL has marked for training.

Masks are compared by character, in this process. `transformers` renders TRL's side.
"""

from __future__ import annotations

import datetime
import functools
import itertools
import json
import os.path
import pathlib
import re
from collections.abc import Iterator
from typing import Any

from preparing import need

from teson.common.problems import InputError, Notes
from teson.training.prepare.chat import ChatFormat, Rules
from teson.training.prepare.forms import Forms

FOLDER = pathlib.Path(need("trl").__file__).with_name("chat_templates")
render = need("transformers.utils.chat_template_utils").render_jinja_template
need("transformers").logging.set_verbosity_error()

SPECIAL = re.compile(
    r"<\|[\w/\"]+\|?>|<｜[^<>]+｜>|<\w+\|>|\[/?[A-Z_]{3,}\]|</?s>|<(?:start|end)_of_\w+>|</assistant>"
)
# What the models of these templates list as EOS. The first match counts.
STOPS = {
    "cohere": ["<|END_OF_TURN_TOKEN|>"],
    "deepseek": ["<｜end▁of▁sentence｜>"],
    "gemma4|diffusion_gemma": ["<eos>", "<turn|>", "<|tool_response>"],
    "gemma": ["<eos>", "<end_of_turn>"],
    "glm": ["<|endoftext|>", "<|user|>", "<|observation|>"],
    "gptoss": ["<|return|>", "<|call|>"],
    "idefics|smolvlm": ["<end_of_utterance>"],
    "inkling": ["<|content_model_end_sampling|>"],
    "laguna": ["</assistant>"],
    "llama3": ["<|eot_id|>", "<|eom_id|>"],
    "llava|mistral": ["</s>"],
    "muse": ["<|eot|>"],
    "olmo": ["<|endoftext|>", "<|im_end|>"],
    "phi3|phi4_mini": ["<|endoftext|>", "<|end|>"],
    "": ["<|im_end|>"],
}
# The differences that remain, as in docs/guides/fine_tuning.md.
REMAINING = {
    "generation has ended there": r".*: TRL learns after the stop: '(\\n)?(<\|endoftext\|>)?'",
    "the generation prompt lacks it, so the model must write it": (
        r"diffusion_gemma, .*call.*: we learn: '<\|turn>model\\n'"
        r"|deepseek(_r1_distill\w*|v3_v3), calls in a row: we learn: '<｜Assistant｜>'"
        r"|deepseekv4.*: we learn: '</think>'"
    ),
    "the record switches thinking off, and TRL's other twins mask the reasoning then": (
        r"nemotron.*reasoning, thinking off: TRL learns: '<think>.*</think>'"
        r"|lfm3, .*reasoning, thinking off: TRL learns: 'thought\d</think>'"
    ),
    "the twin writes another text than the model's template": (
        r"qwen3.*: '' becomes '<think>.*</think>\\n\\n'"
        r"|gemma4_v(7|8|9|10), .*: '' becomes '<\|channel>thought\\n<channel\|>'"
        r"|deepseekv3_v[56], .*thinking on: '</think>' becomes '<think>'"
        r"|minicpmv4_7, .*reasoning.*: '' becomes 'thought1'"
        r"|minicpmv4_7, earlier reasoning, thinking on: TRL learns: '\\n'"
        r"|olmo3_instruct.*: ('<\|endoftext\|>' becomes '<\|im_end\|>'|'' becomes '\\n')"
    ),
}
Record = dict[str, Any]
Token = tuple[str, bool]  # with whether it is learned


def originals() -> list[str]:
    return sorted(path.stem for path in FOLDER.glob("*.jinja") if "_training" not in path.stem)


def conversations() -> dict[str, Record]:
    """Texts in capitals are not the assistant's."""

    def say(role: str, content: str, **more: Any) -> Record:
        return {"role": role, "content": content, **more}

    def use(text: str, *days: int, **more: Any) -> list[Record]:
        ids = [f"call0000{day}" for day in days]
        calls = [
            {"id": i, "type": "function", "function": {"name": "tide", "arguments": {"when": day}}}
            for i, day in zip(ids, (f"day{day}" for day in days))
        ]
        results = [say("tool", f"RESULT{i[-1]}", tool_call_id=i, name="tide") for i in ids]
        return [say("assistant", text, tool_calls=calls, **more), *results]

    system, q1, q2 = say("system", "RULES"), say("user", "QUESTION1"), say("user", "QUESTION2")
    a1, a2 = say("assistant", "answer1 ends."), say("assistant", "answer2 ends.")
    r1, r2 = ({**a, "reasoning_content": f"thought{n}"} for n, a in enumerate((a1, a2), 1))
    t1, t2 = (say("assistant", f"<think>\nthought{n}\n</think>\n\nanswer{n}") for n in (1, 2))
    chats = {
        "one turn": [q1, a1],
        "system prompt": [system, q1, a1, q2, a2],
        "three turns": [q1, a1, q2, a2, q1, a1],
        "reasoning": [q1, r1],
        "earlier reasoning": [system, q1, r1, q2, r2],
        "reasoning in tags": [q1, t1, q2, t2],
        "call": [q1, *use("", 1), a1],
        "call with text": [system, q1, *use("remark1", 1), a1, q2, a2],
        "call with reasoning": [q1, *use("", 1, reasoning_content="thought3"), r1],
        "two calls": [q1, a1, q2, *use("remark1", 1, 2), a2],
        "calls in a row": [q1, *use("remark1", 1), *use("", 2), *use("remark2", 3), a1],
        "last call": [q1, use("", 1)[0]],
        "last call with text": [q1, use("remark1", 1)[0]],
    }
    day = {"type": "object", "properties": {"when": {"type": "string", "description": "Day"}}}
    tool = {"name": "tide", "description": "TOOLDOC", "parameters": day}
    records: dict[str, Record] = {}
    for name, messages in chats.items():
        tools = [{"type": "function", "function": tool}] if "call" in name else None
        records[name] = {"messages": messages, "tools": tools}
        if name in ("system prompt", "earlier reasoning", "call with reasoning"):
            for on in (True, False):
                switch = {"chat_template_kwargs": {"enable_thinking": on, "thinking": on}}
                records[f"{name}, thinking {'on' if on else 'off'}"] = {**records[name], **switch}
    return records


class Model:
    """A template of TRL with a stand-in for its tokenizer."""

    def __init__(self, name: str) -> None:
        self.source = (FOLDER / f"{name}.jinja").read_text()
        self.stops = next(tokens for family, tokens in STOPS.items() if re.match(family, name))
        self.named = {"bos_token": "<s>", "eos_token": self.stops[0]}
        self.special = {*SPECIAL.findall(self.source), *self.stops, "<s>"}
        tokens = [{"name": name, "lstrip": False, "rstrip": False} for name in self.special]
        settings = {"templates": {"default": self.source}, "begin": "<s>"}
        settings["date"] = datetime.date.today().isoformat()
        settings |= {"named_tokens": self.named, "special_tokens": tokens}
        self._settings = {**settings, "stop_tokens": self.stops}

    @functools.cached_property
    def chat(self) -> ChatFormat:
        return ChatFormat(self._settings, Rules())

    def ours(self, record: Record) -> tuple[list[Token], list[str]]:
        """With the warnings."""
        notes = Notes()
        sample = Forms("text", [], notes).sample_of(json.loads(json.dumps(record)))
        pieces = self.chat.conversation(sample, notes)[1:].replace(b"\xfc", b"").split(b"\xfb")
        texts = [piece.decode() for piece in pieces]
        mask = [i % 2 == 1 for i, text in enumerate(texts) for _ in text]
        return self._tokens("".join(texts), mask), [n.text for n in notes.all() if n.warning]

    def theirs(self, record: Record) -> list[Token]:
        """By `transformers`, from the first form of the messages that shows the most of them."""
        best: tuple[str, list[tuple[int, int]]] = "", []
        for form in itertools.product((False, True), repeat=3):
            try:
                (text,), (spans,) = render(
                    [[_in_form(message, *form) for message in record["messages"]]],
                    tools=record["tools"],
                    chat_template=self.source,
                    return_assistant_tokens_mask=True,
                    **self.named,
                    **record.get("chat_template_kwargs", {}),
                )
            except Exception:  # a template can raise any of Python's errors
                continue
            if len(words(text)) > len(words(best[0])):
                best = text, spans
            if words(text) >= words(json.dumps(record)):
                break
        text, spans = best
        return self._tokens(text, [any(a <= i < b for a, b in spans) for i in range(len(text))])

    def _tokens(self, text: str, mask: list[bool]) -> list[Token]:
        names = "|".join(map(re.escape, self.special))
        found = re.finditer(rf"{names}|</?\w+>|\w+|.", text, re.DOTALL)
        return [(token.group(), any(mask[slice(*token.span())])) for token in found]


def _in_form(message: Record, parts: bool, text_arguments: bool, null: bool) -> Record:
    message = json.loads(json.dumps(message))
    if "reasoning_content" in message:
        message["thinking"] = message["reasoning_content"]
    for call in message.get("tool_calls", []) if text_arguments else []:
        call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
    if null and not message["content"]:
        message["content"] = None
    elif parts:
        message["content"] = [{"type": "text", "text": message["content"]}]
    return message


def words(text: str) -> set[str]:
    """Those that the conversations above put into a text."""
    return set(re.findall(r"(?:QUESTION|RESULT|answer|thought|remark|day)\d|RULES|TOOLDOC", text))


def show(tokens: list[Token]) -> str:
    runs = itertools.groupby(tokens, key=lambda token: token[1])
    return "".join(("⟦%s⟧" if on else "%s") % "".join(t for t, _ in run) for on, run in runs)


def _turns(tokens: list[Token], stops: list[str]) -> list[list[Token]]:
    ends = [index + 1 for index, (name, _) in enumerate(tokens) if name in stops]
    return [tokens[begin:end] for begin, end in zip([0, *ends], [*ends, None])]


def _differences(ours: list[Token], theirs: list[Token]) -> Iterator[str]:
    """Within one turn, which follows a stop token or begins the text."""
    mine, twin = ([name for name, _ in tokens] for tokens in (ours, theirs))
    head = len(os.path.commonprefix([mine, twin]))
    tail = len(os.path.commonprefix([mine[head:][::-1], twin[head:][::-1]]))
    if mine != twin:
        texts = ("".join(names[head : len(names) - tail]) for names in (mine, twin))
        yield "{!r} becomes {!r}".format(*texts)
    pairs = [
        *zip(ours[:head], theirs),
        *zip(ours[len(ours) - tail :], theirs[len(theirs) - tail :]),
    ]
    runs = itertools.groupby(pairs, lambda pair: pair[0][1] - pair[1][1])
    for number, (side, run) in enumerate(runs):
        who = "we learn" if side > 0 else "TRL learns" if number else "TRL learns after the stop"
        if side:
            yield f"{who}: {''.join(name for (name, _), _ in run)!r}"


def check(name: str) -> set[str]:
    """Fails on a difference that is not stated. Returns the stated ones that occur."""
    model, seen = Model(name), set()
    twin = Model(f"{name}_training") if (FOLDER / f"{name}_training.jinja").exists() else None
    for title, record in conversations().items():
        # DeepSeek's templates leave it to the system prompt to list the tools.
        record["tools"] = record["tools"] if "tools" in model.source else None
        try:
            ours, warnings = model.ours(record)
        except InputError as error:
            lost = words(json.dumps(record)) - words(show(model.theirs(record)))
            assert lost, f"{name}, {title}: transformers renders all of it, but: {error}"
            continue
        where = f"{name}, {title}:\n{show(ours)!r}"
        learned = words("".join(text for text, is_learned in ours if is_learned))
        assert not any(word.isupper() for word in learned), where
        assert learned >= {word for word in words(show(ours)) if word.startswith("answer")}, where
        stops = any(text in model.stops and is_learned for text, is_learned in ours)
        assert stops != any("without a stop token" in text for text in warnings), where
        theirs = twin.theirs(record) if twin else ours
        turns = (_turns(tokens, model.stops) for tokens in (ours, theirs))
        for pair in itertools.zip_longest(*turns, fillvalue=[]):
            for found in _differences(*pair):
                case = f"{name}, {title}: {found}"
                reasons = {why for why, pattern in REMAINING.items() if re.fullmatch(pattern, case)}
                assert reasons, f"{case}\n{show(ours)!r}\n{show(theirs)!r}"
                seen |= reasons
    assert model.chat.learned_stops <= set(model.stops), (name, model.chat.learned_stops)
    return seen
