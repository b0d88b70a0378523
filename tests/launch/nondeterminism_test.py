"""A job goes on without repeatable bits where torch has no deterministic kernel."""

import json

import pytest
from interpreter import PYTHON, needs_python
from launching import SCRIPTS, WAITING, launch

pytestmark = pytest.mark.slow

SCRIPT = SCRIPTS / "unrepeatable.py"
NOTICE = "has no deterministic kernel, so another run may round differently"
MODULE = """import os, torch
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(512, 512)
    def forward(self, tokens):
        noise = torch.tensor([1 + int.from_bytes(os.urandom(2)) * 2**-23])
        return self.table(tokens) * torch.ones(1).put_(torch.tensor([0]), noise)
def loss(logits, targets):
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
"""


def test_an_operator_survives_audits_a_kill_and_a_resume(case):
    command, sets = [SCRIPT, "operator"], [*WAITING, "cluster.audit_cost=1"]
    kill = ["kill:replica=0,step=3"]
    first = launch(case, "run", command, replicas=2, sets=sets, inject=kill, options=["--steps=6"])
    assert first.text().count(f"put_ {NOTICE}") == 1, first.text()
    assert (len(first.summary()["failures"]), first.summary()["steps_lost"]) == (1, 0)
    assert NOTICE in json.dumps(first.lines("events.jsonl"))
    second = launch(case, "run", command, replicas=2, sets=sets)
    assert "WEIGHT -16.00" in second.text() and "differs" not in second.text(), second.text()
    assert "were not audited" not in second.text(), second.text()


@pytest.mark.parametrize("option", ["--deterministic", "--check"])
def test_an_option_that_needs_equal_bits_stops_at_the_operator(case, option):
    text = launch(case, "run", [SCRIPT, "operator"], status=2, options=[option]).text()
    assert "put_ has no deterministic kernel" in text and "scale.put_(" in text, text


def test_shapes_turn_dynamic_at_the_recompile_limit(case):
    """Eight lengths get a graph each, and the other four share one."""
    text = launch(case, "run", [SCRIPT, "shapes"]).text()
    assert "SUMS 180 GRAPHS 9" in text and f"more than 8 shapes {NOTICE}" in text, text


def test_a_module_of_teson_train_survives_audits_and_a_kill(case):
    needs_python()
    (path := case.folder / "net.py").write_text(MODULE)
    sets = [f"model.module={path}:Net", f"model.loss={path}:loss", f"model.python={PYTHON}"]
    sets += ["train.route=hooks", "train.steps=6", "optimizer.warmup_steps=2", *WAITING]
    run = case.train(sets=[*sets, "cluster.audit_cost=1"], inject=["kill:replica=1,step=3"])
    assert run.text().count(f"put_ {NOTICE}") == 1, run.text()
    assert (len(run.summary()["failures"]), run.summary()["steps_lost"]) == (1, 0)
