# ctest: parallel
"""Models that are Python modules: own_models.py, unchanged, under the promises that hold for ours."""

import math
import os
import pathlib
import struct
import subprocess

import harness
from checkpoint_file import newest
from harness import SOURCE, Skip, main

PACKAGE = harness.TESON.absolute().parents[1] / "python"
PYTHON = SOURCE / "build" / "venv" / "bin" / "python"
MODELS = pathlib.Path(__file__).with_name("own_models.py")
SETS = ["train.steps=20", "checkpoint.every=5"]


def needs(*libraries):
    """Does not import them, which takes seconds. So one that is installed but broken fails the test."""
    search = "import importlib.util as u, sys; sys.exit(None in map(u.find_spec, sys.argv[1:]))"
    if subprocess.run([PYTHON, "-c", search, *libraries], check=False).returncode != 0:
        raise Skip(f"it needs {' and '.join(libraries)} in {PYTHON}; run tools/setup --test-tools")


def needs_python():
    if not (PACKAGE / "teson" / "rank.so").exists():
        raise Skip(f"no package in {PACKAGE}")
    needs("torch")


def model(name, replicas=1, shards=1):
    return SETS + [f"model.module={MODELS}:{name}", f"model.loss={MODELS}:loss", f"model.python={PYTHON}", "train.route=hooks",
                   f"cluster.replicas={replicas}", f"cluster.shards={shards}"]


def sha_of(run):
    summary = run.summary()
    assert summary["status"] == "completed", summary
    return summary["weights_sha256"]


def any_mesh_and_a_kill_give_the_same_bits(case):
    needs_python()
    plain = case.train("plain", sets=model("with_everything"))
    killed = case.train("killed", sets=model("with_everything", replicas=2), inject=["kill:replica=1,step=8"])
    assert killed.summary()["failures"][0]["cause"] == "SIGKILL", killed.text()
    shards = case.train("shards", sets=model("with_everything", shards=2))
    assert sha_of(plain) == sha_of(killed) == sha_of(shards)
    losses = [line["loss"] for line in plain.lines("metrics.jsonl")]
    assert losses[-1] < losses[0] - 1, losses


def what_a_module_does_besides_changes_nothing(case):
    needs_python()
    untidy = case.train("untidy", sets=model("Untidy"), inject=["kill:replica=0,step=8"])
    assert sha_of(untidy) == sha_of(case.train("plain", sets=model("Net")))
    assert "on with torch.Size" in (untidy.folder / "logs" / "worker-0.log").read_text()


def state_that_forward_changes_is_the_runs_where_it_is_declared(case):
    needs_python()
    refused = case.train("refused", status=2, sets=model("Counts"))
    assert "has changed the buffer calls" in refused.summary()["reason"], refused.text()
    declared = ["model.averaged=calls"]
    plain = case.train("plain", sets=model("Counts") + declared)
    killed = case.train("killed", sets=model("Counts", replicas=2) + declared, inject=["kill:replica=1,step=8"])
    assert sha_of(plain) == sha_of(killed)
    # However many passes a step has.
    meta, weights = newest(plain.folder / "checkpoints")
    place = next(parameter for parameter in meta["parameters"] if parameter["name"] == "calls")
    assert struct.unpack_from("<f", weights, 4 * place["offset"]) == (20,)


def a_model_that_guesses_has_the_validation_loss_of_guessing(case):
    needs_python()
    run = case.train(sets=model("Guesses") + ["train.steps=1", "optimizer.warmup_steps=0", "train.evaluate_batches=4"])
    assert abs(run.summary()["val_loss"] - math.log(512)) < 1e-5, run.text()


def an_exception_in_forward_is_quoted_and_ends_the_run_when_it_comes_again(case):
    needs_python()
    run = case.train(status=1, sets=model("Raises"))
    reason = run.summary()["reason"]
    for words in ("past step 4", "replica ", "ValueError: no more of this", "own_models.py", "in forward"):
        assert words in reason, reason
    assert "Traceback" in (run.folder / "logs" / "worker-0.log").read_text()


def a_worker_that_hangs_while_it_starts_is_replaced(case):
    needs_python()
    run = case.train(sets=model("hangs_once") + ["cluster.heartbeat_ms=30"], env={"HUNG": str(case.folder / "hung")})
    # With so short a heartbeat a busy machine may cost the replacement its place too.
    assert run.summary()["failures"][0]["cause"] == "hang", run.summary()
    stood = [line["cause"] for line in run.lines("events.jsonl") if line["kind"] == "evidence" and "has not joined" in line["cause"]]
    assert len(stood) == 1 and "done nothing for 18 s" in stood[0] and "in hangs_once" in stood[0], stood


def what_would_not_train_alike_everywhere_is_refused_at_once(case):
    needs_python()
    for name, words in [("Remembers", "passes with the same weights and tokens differ"), ("KeepsAView", "nan"),
                        ("Missing", "has no attribute 'Missing'")]:
        run = case.train(name, status=2, sets=model(name))
        assert words in run.text() and "step 1/" not in run.text(), run.text()


def a_script_trains_hears_of_each_step_and_takes_the_weights(case):
    needs_python()
    script = case.folder / "script.py"
    script.write_text(f"""import sys, teson, torch
sys.path.insert(0, {str(MODELS.parent)!r})
from own_models import Net
losses = []
settings = dict(pair.split("=", 1) for pair in {[text for text in model("Net") if text.startswith("model.")]!r})
summary = teson.train({str(harness.TINY)!r}, {{**settings, "train.steps": 10}}, run_dir="run", on_step=lambda step: losses.append(step["loss"]))
assert summary["steps"] == len(losses) == 10, (summary, losses)
try:
    teson.train({str(harness.TINY)!r}, {{**settings, "model.loss": "nowhere.py:loss"}}, run_dir="bad")
    raise AssertionError("a module that is not there was trained")
except RuntimeError as error:
    assert "nowhere.py' is not there" in str(error), error
net = Net()
assert teson.load("run", net) == 10
import hashlib
digest = hashlib.sha256()
for name, parameter in sorted(net.named_parameters()):
    digest.update(bytes(parameter.detach().flatten().view(torch.uint8).tolist()))
assert digest.hexdigest() == summary["weights_sha256"]
""")
    others = os.environ.get("PYTHONPATH")
    done = subprocess.run([PYTHON, script], cwd=case.folder, env={**os.environ, "PYTHONPATH": ":".join([str(PACKAGE)] + [others] * bool(others))},
                          capture_output=True, text=True, timeout=harness.HANG_SECONDS)
    assert done.returncode == 0, done.stderr[-3000:]


def a_llama_in_python_follows_ours(case):
    needs_python()
    sets = SETS + ["cluster.replicas=1"]
    # A step that changes nothing leaves the weights that the seed gives.
    first = case.train("first", sets=sets + ["train.steps=1", "optimizer.learning_rate=1e-30", "optimizer.warmup_steps=0"])
    ours = case.train("ours", sets=sets)
    theirs = case.train("theirs", sets=sets + [f"model.module={MODELS.with_name('llama.py')}:Llama", f"model.python={PYTHON}", "train.route=hooks"],
                        env={"INITIAL": str(first.folder)})
    losses = [[line["loss"] for line in run.lines("metrics.jsonl")] for run in (ours, theirs)]
    assert len(losses[0]) == 20 and max(abs(a - b) for a, b in zip(*losses)) < 1e-5, losses


def a_function_makes_the_batches(case):
    needs_python()
    digits = SOURCE / "examples" / "python" / "digits"
    sets = [f"model.module={digits}.py:Net", f"model.loss={digits}.py:loss", f"data.function={digits}.py:batch", f"model.python={PYTHON}",
            "train.steps=40"]
    plain = case.train("plain", config=digits.with_suffix(".toml"), sets=sets + ["cluster.replicas=1"])
    killed = case.train("killed", config=digits.with_suffix(".toml"), sets=sets, inject=["kill:replica=0,step=10"])
    assert sha_of(plain) == sha_of(killed)
    assert plain.lines("metrics.jsonl")[-1]["loss"] < 1.8  # guessing gives 2.3


if __name__ == "__main__":
    main(any_mesh_and_a_kill_give_the_same_bits, what_a_module_does_besides_changes_nothing,
         state_that_forward_changes_is_the_runs_where_it_is_declared, a_model_that_guesses_has_the_validation_loss_of_guessing,
         an_exception_in_forward_is_quoted_and_ends_the_run_when_it_comes_again, a_worker_that_hangs_while_it_starts_is_replaced,
         what_would_not_train_alike_everywhere_is_refused_at_once, a_script_trains_hears_of_each_step_and_takes_the_weights,
         a_llama_in_python_follows_ours, a_function_makes_the_batches)
