# ctest: parallel
"""Models on disk, in and out: teson export and train.init_from."""

import json
import math
import subprocess

from harness import HANG_SECONDS, SOURCE, TESON, main

SETS = ["train.steps=60", "cluster.replicas=1"]


def teson(*arguments, status=0):
    done = subprocess.run([TESON, *map(str, arguments)], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == status, (arguments, done)
    return done


def the_graph_is_that_of_the_initial_model(case):
    first = case.train("first", sets=["train.steps=1", "cluster.replicas=1", "model.hidden=48"])
    shown = teson("graph", SOURCE / "configs/tiny.toml", "--set", f"train.init_from={first.folder}").stdout
    assert ", 48]" in shown and ", 96]" not in shown, shown


def a_run_goes_on_from_the_weights_of_another(case):
    first = case.train("first", sets=SETS)
    (first.folder / "journal").mkdir()  # That name does not make it a replicated actor's run.
    teson("export", first.folder, case.folder / "hf")
    teson("export", first.folder, case.folder / "hf_half", "--type", "bf16")
    config = json.loads((case.folder / "hf" / "config.json").read_text())
    assert config["hidden_size"] == 96 and config["num_hidden_layers"] == 2, config

    # The same text again, with the tokenizer of the first; no step changes the weights before its loss is known.
    # With another seed, a run that starts from the first gets the same batches as one that starts from its export.
    sets = ["optimizer.warmup_steps=1", "train.seed=2", "train.steps=3"]
    losses, shas = {}, {}
    for name, model in {"run": first.folder, "exported": case.folder / "hf", "half": case.folder / "hf_half"}.items():
        run = case.train(name, sets=sets + [f"train.init_from={model}"])
        losses[name], shas[name] = run.lines("metrics.jsonl")[0]["loss"], run.summary()["weights_sha256"]
    before = first.summary()
    assert losses["run"] == losses["exported"], losses
    assert math.isclose(losses["half"], losses["run"], rel_tol=1e-2) and losses["half"] != losses["run"], losses
    assert abs(losses["run"] - before["loss_last"]) < 0.3 * (before["loss_first"] - before["loss_last"]), (losses, before)

    # Workers of which none keeps all weights begin with them, too.
    shared = case.train("shared", sets=sets + [f"train.init_from={first.folder}", "cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"])
    assert shared.summary()["weights_sha256"] == shas["run"]

    # It knows its own shape, whatever has become of the model; and dies and comes back as any other.
    (case.folder / "hf").rename(case.folder / "moved")
    again = case.train("exported", sets=sets[:2] + [f"train.init_from={case.folder}/hf"], arguments=["--steps", "20"],
                       inject=["kill:replica=0,step=10"])
    assert "resumed from step 3 " in again.text() and again.summary()["failures_total"] == 1, again.text()


def with_the_optimizers_state_a_run_goes_on_as_if_it_had_not_ended(case):
    """At the end of a warm-up that is repeated, the moments are worth something: without them the first steps go astray."""
    steady = ["cluster.replicas=2", "optimizer.schedule=wsd", "optimizer.warmup_steps=0", "optimizer.learning_rate=3e-3"]
    first = case.train("first", sets=steady + ["train.steps=60"])
    losses = {}
    for state in ("true", "false"):
        sets = steady + ["train.steps=5", f"train.init_from={first.folder}", f"train.init_optimizer={state}"]
        losses[state] = [line["loss"] for line in case.train(state, sets=sets).lines("metrics.jsonl")]
    assert losses["true"][0] == losses["false"][0] and losses["true"][2] < losses["false"][2], losses
    subprocess.run([TESON, "export", first.folder, case.folder / "hf"], check=True)
    refused = case.train("refused", status=2, sets=[f"train.init_from={case.folder}/hf", "train.init_optimizer=true"])
    assert "needs a run or a checkpoint" in refused.text(), refused.text()


def what_does_not_fit_the_first_weights_is_named(case):
    first = case.train("first", sets=["train.steps=2", "optimizer.warmup_steps=1", "cluster.replicas=1"])
    refused = case.train("other", status=2, sets=[f"train.init_from={first.folder}", "model.hidden=64"])
    assert "model.hidden is 64 here and 96 in" in refused.text(), refused.text()
    tokenizer = SOURCE / "tests" / "tokenizers" / "cases" / "gpt2.json"
    foreign = case.train("foreign", status=2, sets=[f"train.init_from={first.folder}", f"data.tokenizer={tokenizer}"])
    assert "data.tokenizer is another one than that of train.init_from" in foreign.text(), foreign.text()
    nothing = case.train("nothing", status=2, sets=["train.init_from=nowhere"])
    assert "there is no" in nothing.text(), nothing.text()
    assert "is there already" in teson("export", first.folder, first.folder, status=2).stderr


if __name__ == "__main__":
    main(the_graph_is_that_of_the_initial_model, a_run_goes_on_from_the_weights_of_another, with_the_optimizers_state_a_run_goes_on_as_if_it_had_not_ended, what_does_not_fit_the_first_weights_is_named)
