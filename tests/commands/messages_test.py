"""What the program says: to a terminal, to a Python caller, and about a function's batches."""

import json
import re
import subprocess
import textwrap

import pytest
from harness import TESON, TINY
from interpreter import PYTHON, needs_python, python

pytestmark = pytest.mark.slow

FORGED = "\x1b[2J\x1b]0;title\x07\x9b\r\nteson: done"
MODELS = """
import torch

def make():
    return torch.nn.Linear(8, 8)

def loss(output, targets):
    return torch.nn.functional.cross_entropy(output, targets)

def varying(step, lane, microbatch):
    rows = 1 + step + lane
    return torch.randn(rows, 8), torch.randint(8, (rows,))

def three(step, lane, microbatch):
    return varying(2, 0, 0)
"""


def teson(*words):
    done = subprocess.run([TESON, *words], capture_output=True, check=False)
    return done.returncode, (done.stdout + done.stderr).decode()


def assert_harmless(text):
    assert not re.search(r"[\0-\x08\x0b-\x1f\x7f-\x9f]", text), repr(text)
    assert "teson: done" in text and not re.search(r"^\s*teson: done", text, re.M), text


def script(case, source):
    (case.folder / "models.py").write_text(MODELS)
    done = python(case, "-c", "import teson\n" + textwrap.dedent(source))
    assert done.returncode == 0, done.stderr[-3000:]
    return done


def test_quoted_text_cannot_steer_the_terminal_or_forge_a_line(case):
    for words in (["train", FORGED], ["generate", case.folder / FORGED], ["logs", FORGED]):
        status, text = teson(*words)
        assert status != 0
        assert_harmless(text)
    (case.folder / "logs").mkdir()
    (case.folder / "logs/worker-0.log").write_text(f"{FORGED}\n\tindented\n")
    status, text = teson("logs", case.folder)
    assert status == 0 and "0 | \tindented\n" in text, text
    assert_harmless(text)
    # Each of our own lines stays one.
    _, text = teson("config", TINY, "--set", "train.steps=0", "--set", "batch.lanes=0")
    assert [line[:19] for line in text.splitlines()] == [
        "teson: --set train.",
        "     | --set batch.",
    ]


@pytest.mark.forks("torch")
def test_an_exception_of_the_users_cannot_either(case):
    needs_python()
    # The check before the start reads only the first steps, so a worker meets the exception.
    raising = "def raising(step, *place):\n    if step < 20:\n        return three(step, *place)\n"
    raising += f"    raise ValueError({FORGED!r})\n"
    (case.folder / "models.py").write_text(MODELS + raising)
    sets = ["model.module=models.py:make", "data.function=models.py:raising", "cluster.replicas=1"]
    sets += ["model.loss=models.py:loss", "train.route=hooks", "train.steps=30"]
    run = case.train(sets=[*sets, f"model.python={PYTHON}"], status=1)
    assert_harmless(run.text())
    assert_harmless(teson("logs", run.folder)[1])


def test_python_gets_causes_and_advice_in_keywords(case):
    needs_python()
    done = script(
        case,
        f"""
        def cause(**keywords):
            try:
                settings = {{"train.evaluate_batches": 0, "cluster.heartbeat_ms": 1000}}
                return teson.train({str(TINY)!r}, settings, run_dir="run", **keywords)
            except (RuntimeError, TypeError, ValueError) as error:
                return f"{{type(error).__name__}}: {{error}}"

        (failure,) = cause(steps=12, inject="kill:replica=1,step=2")["failures"]
        assert (failure["replica"], failure["injected"]) == (1, True), failure
        assert cause(steps=12)["steps"] == 12
        for keywords, *parts in [
            (dict(learning_rate=1), "RuntimeError", "start_anew=True", "accept_changes=True"),
            (dict(rewind="soon"), "RuntimeError", "rewind=", "found soon"),
            (dict(inject=["kill:replica=7,step=1"]), "RuntimeError", "inject=", "replica"),
            (dict(inject=3), "TypeError", "inject"),
            (dict(inject="kill:replica=1,step=2", debug=True), "ValueError", "inject or debug"),
            (dict(debug=True), "ValueError: debug=True is for Python models", 'engine = "debug"'),
            (dict(steps=0), "ValueError", "train.steps: expected"),
        ]:
            found = cause(**keywords)
            assert all(part in found for part in parts), found
        """,
    )
    assert "give more: steps=24. To begin from nothing: start_anew=True" in done.stderr, done.stderr
    assert not re.search(r"--(start-anew|rewind|run-dir|inject|steps)", done.stderr), done.stderr


@pytest.mark.forks("torch")
def test_the_real_samples_of_a_batch_function_are_counted(case):
    needs_python()
    # Step s of 4 lanes has 4 · s + 10 varying samples, counted from 0 as the function does.
    for name, keywords, totals in [
        ("varying", "shards=2, settings={'train.route': 'hooks'}", [10, 24, 42]),
        ("three", "settings={'train.route': 'compiler'}", [12, 24, 36]),
    ]:
        names = f"model='models.py:make', loss='models.py:loss', run_dir='{name}', steps=3"
        keywords = keywords.replace("{", f"{{'data.function': 'models.py:{name}', ")
        done = script(case, f"teson.train({names}, {keywords})")
        lines = (case.folder / name / "metrics.jsonl").read_text().splitlines()
        steps = [json.loads(line) for line in lines]
        assert [step["tokens"] for step in steps] == totals, steps
        assert round(steps[2]["tokens_per_s"] * steps[2]["seconds"]) == totals[2] - totals[1]
        assert f"{totals[2]} used of {totals[2]} planned" in done.stdout, done.stdout
        assert "samples a second" in done.stdout and "samples/s" in done.stderr, done
        assert "tok/s" not in done.stderr and "ledger" not in done.stderr, done.stderr
    # A multiply-add for each weight, forward and for its gradient.
    assert "flops_per_token = 256.0" in (case.folder / "three/config.toml").read_text()
