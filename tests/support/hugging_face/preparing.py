"""Runs `teson prepare`, and reads back what a model would be trained on."""

import importlib.util
import json
import os
import subprocess

import pytest
from harness import TESON

JOB = {
    "data.validation_fraction": 0,
    "data.vocabulary": 300,
    "train.evaluate_batches": 0,
    "batch.lanes": 1,
    "batch.sequences": 1,
    "batch.sequence_length": 1024,
    "cluster.replicas": 1,
}


def need(name):
    try:
        return importlib.import_module(name)
    except ImportError:
        if importlib.util.find_spec(name.partition(".")[0]):
            raise  # it is installed, but broken
        pytest.skip(f"it needs {name}; run tools/setup --test-tools", allow_module_level=True)


def teson(case, *words, status=0, env=None, prefix=()):
    done = subprocess.run(
        [*prefix, TESON, *map(str, words)],
        cwd=case.folder,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        check=False,
    )
    assert status in (None, done.returncode), f"{words}: status {done.returncode}\n{done.stderr}"
    return done


def job(case, settings, name="job.toml"):
    lines = [f"{key} = {json.dumps(value)}\n" for key, value in {**JOB, **settings}.items()]
    (case.folder / name).write_text("".join(lines))
    return case.folder / name


def write_lines(path, records):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return str(path)


def turns(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": t} for i, t in enumerate(texts)]


def prepare(case, corpus, settings=None):
    """The sequences of an epoch, and what the command said about them."""
    path = job(case, {"data.corpus": corpus, **(settings or {})})
    done = teson(case, "prepare", path, "--show", 10**6, "--json")
    return [json.loads(line) for line in done.stdout.splitlines()], done.stderr


def refusal(case, corpus, settings=None):
    path = job(case, {"data.corpus": corpus, **(settings or {})})
    return teson(case, "prepare", path, status=2).stderr.splitlines()[-1]


def documents(rows):
    """(ids, labels) of each document in the rows, without the padding."""
    found = []
    for row in rows:
        starts = [i for i, position in enumerate(row["position_ids"]) if position == 0]
        for begin, end in zip(starts, [*starts[1:], None]):
            if set(row["labels"][begin:end]) != {-100}:
                found.append((row["input_ids"][begin:end], row["labels"][begin:end]))
    return found


def says(text, *parts):
    assert all(part in text for part in parts), f"expected {parts} in:\n{text}"
