"""Seeded fuzzing of the readers in Python: any input gives documents or an InputError."""

import contextlib
import gzip
import io
import json
import os
import random

import pytest
from preparing import need, turns

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

need("jinja2")
from teson.common import problems  # noqa: E402
from teson.training.prepare import documents, files  # noqa: E402

SEED, RUNS = int(os.environ.get("FUZZ_SEED", "1")), int(os.environ.get("FUZZ_RUNS", "3000"))
OPTIONS = {
    "text_field": "text",
    "ignore_fields": [],
    "parse_special_tokens": False,
    "refuses_losses": False,
    "record_bytes_max": 1 << 16,
    "chat_format": {
        "templates": {},
        "date": "2020-01-01",
        "begin": "",
        "named_tokens": {"eos_token": "</s>"},
        "stop_tokens": ["</s>"],
        "special_tokens": [{"name": "</s>", "lstrip": True, "rstrip": True}],
    },
}
CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "f", "arguments": "{}"}}]}
RECORDS = [
    {"text": "é\n"},
    {"messages": [*turns("q"), CALL, {"role": "tool", "content": "3"}], "tools": [{"name": "f"}]},
    {
        "conversations": [
            {"from": "human", "value": "q"},
            {"from": "gpt", "value": "a", "weight": 1},
        ]
    },
    {"instruction": "q", "output": "a", "history": [["q", "a"]], "chat_template_kwargs": {"a": 1}},
    {"prompt": "q", "completion": "a"},
    {"data": [{"prompt": turns("q"), "completion": "a", "system": "s"}]},
]
VALUES = [
    None,
    True,
    -1,
    0.5,
    "",
    " ",
    "</s>",
    "[{",
    "user",
    "\ud801",
    [],
    {},
    [[]],
    *RECORDS,
    CALL,
]
NAMES = ["role", "from", "content", "text", "weight", "thinking", "function_call", "tools", "self"]


def mutated(value, draw):
    if draw.random() < 0.05:
        return draw.choice(VALUES)
    if isinstance(value, dict):
        more = {draw.choice(NAMES): draw.choice(VALUES)} if draw.random() < 0.2 else {}
        return {k: mutated(v, draw) for k, v in value.items() if draw.random() > 0.03} | more
    if isinstance(value, list):
        return [mutated(part, draw) for part in value if draw.random() > 0.1]
    return value


def test_damaged_records_and_files_are_read_or_refused(case):
    draw, path, reader = random.Random(SEED), case.folder / "f", documents.DocumentReader(OPTIONS)
    found = []
    for run in range(RUNS):
        kind, data = "json", json.dumps([mutated(draw.choice(RECORDS), draw)]).encode()
        if run % 4 == 0:
            kind, data = draw.choice([(kind, data), ("csv", b'prompt;answer\r\n"q;""\n";a\r\n')])
            data = bytearray(draw.choice([data, gzip.compress(data, mtime=0)]))
            at = draw.randrange(len(data))
            data[at : at + draw.randint(0, 2)] = draw.choice([b"", b'"', b"\n", draw.randbytes(1)])
        path.write_bytes(data)
        try:
            with contextlib.suppress(problems.InputError):
                reader.read(str(path), kind, 1, found.append)
        except Exception as error:
            raise AssertionError(f"seed {SEED}, {error!r} for {data}") from error
    assert len(found) > RUNS / 4
    assert all(text.count(mark) % 2 == 0 for text in found for mark in b"\xfb\xfc")


def test_json_is_read_alike_wherever_a_chunk_ends(case):
    draw = random.Random(SEED)
    for files.CHUNK_CHARACTERS in range(1, 100):
        records = [{"v": mutated(record, draw)} for record in RECORDS]
        text = json.dumps(records, indent=draw.choice([None, 1]))
        found = files.JsonStream(io.StringIO(text), 1 << 16).records(lambda _: False)
        assert [record for _, record in found] == records, text
