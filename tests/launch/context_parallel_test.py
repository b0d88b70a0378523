"""`teson launch --context-parallel` has the result of plain Python, or refuses the script."""

import json
import re

import on_device
import pytest
from launching import LOOP, SCRIPTS, WAITING, assert_close, launch, plain, sha_of
from preparing import need
from reference import torch
from safetensors.torch import load_file

pytestmark = pytest.mark.forks("transformers")

LOOPS, TRAINERS = SCRIPTS / "split_loops.py", SCRIPTS / "split_trainers.py"
TWO = ["--context-parallel=2"]
EXACT = """llama eager window reentrant softcap experts lora padding packing own_loss block_hook
adversarial prefix_cache""".split()
REFUSED = {
    "one_head": "does not divide the model's 1 key/value heads",
    "convolution": "mixes tokens outside",
    "zero_shift": "mixes tokens outside",
    "looping_experts": "its path depends on its tokens",
    "late_positions": "counts the positions",
    "drop_path": "draws a random number for a whole sequence",
    "by_length": "splitting changes its output",
    "module_hook": "its Linear has a hook",
    "parameter_hook": "a parameter of its Linear has a hook",
    "default_cache": "Pass use_cache=True",
    "attentions": "returns `attentions`",
    "parameter_gradient": "torch.autograd.grad",
    "other_data": "have different inputs",
}


def assert_as_plain(case, names, tolerance=1e-5, env=None):
    plain(case, [LOOPS, "plain.pt", *names], env)
    expected, results = (torch.load(case.folder / file) for file in ("plain.pt", "out.pt"))
    for name in names:
        assert not isinstance(results[name], str), results[name]
        torch.testing.assert_close(
            results[name], expected[name], rtol=0, atol=tolerance, equal_nan=True
        )
        # A microbatch without labels has no loss, but the weights stay finite.
        assert all(each.isfinite().all() for each in results[name][-1].values())


@pytest.mark.slow
def test_a_loop_has_the_weights_of_plain_python_through_a_kill(case):
    kill = ["kill:replica=0,step=2"]
    run = launch(case, "run", [LOOPS, "out.pt", "padding"], options=TWO, inject=kill)
    assert len(run.summary()["failures"]) == 1 and sha_of(run), run.text()
    assert_as_plain(case, ["padding"])


@pytest.mark.soak
def test_every_kind_of_model_and_loss_has_the_weights_of_plain_python(case):
    run = launch(case, "run", [LOOPS, "out.pt", *EXACT, "autocast"], options=TWO)
    assert run.text().count("microbatch of 12 in llama") == 2, run.text()  # once in each step
    assert_as_plain(case, EXACT)
    assert_as_plain(case, ["autocast"], tolerance=5e-3)


@pytest.mark.soak
def test_four_workers_split_sequences_of_any_length(case):
    """One microbatch has fewer tokens than there are workers."""
    names = ["window", "experts", "own_loss"]
    launch(case, "run", [LOOPS, "out.pt", *names], options=["--context-parallel=4"])
    assert_as_plain(case, names)


@pytest.mark.soak
def test_a_wrong_split_is_never_trained(case):
    launch(case, "run", [LOOPS, "out.pt", *REFUSED], options=TWO)
    for name, message in torch.load(case.folder / "out.pt").items():
        assert REFUSED[name] in message, (name, message)
    run = launch(case, "other", [LOOP, "out.json"], options=TWO, status=2)
    assert "the script trains none" in run.text(), run.text()


def test_other_splits_are_refused_before_the_start(case):
    for options, part in [
        (["--context-parallel=3"], "power of two"),
        ([*TWO, "--shards=2", "--expert-parallel=2"], "cannot be combined"),
        (["--set=cluster.pipeline_parallel=2"], "does not support this key"),
    ]:
        run = launch(case, "run", [LOOP, "out.json"], options=options, status=2)
        assert part in run.text(), run.text()


@pytest.mark.soak
def test_replicas_shards_windows_and_kills_change_no_bit(case):
    """The model has dropout, and recomputes its blocks."""
    arguments = {"command": [LOOPS, "out.pt", "dropout"], "env": {"STEPS": "6"}}
    expected = sha_of(launch(case, "one", options=TWO, **arguments))
    options = [*TWO, "--shards=2", "--steps=3"]
    launch(case, "run", options=options, sets=["cluster.prefetch_mb=0.002"], **arguments)
    kill = ["kill:replica=0,step=4,phase=compute"]
    run = launch(case, "run", replicas=2, options=TWO, sets=WAITING, inject=kill, **arguments)
    assert sha_of(run) == expected and "is back" in run.text(), run.text()
    assert sha_of(launch(case, "ordered", options=[*TWO, "--in-order"], **arguments)) == expected


@pytest.mark.soak
def test_a_fault_within_an_exchange_of_activations_changes_no_bit(case):
    arguments = {"command": [LOOPS, "out.pt", "llama"], "options": TWO}
    arguments["sets"] = ["train.device=cuda", "cluster.prefetch_mb=0.002"]
    expected = sha_of(launch(case, "one", env=on_device.environment(), **arguments))
    assert_as_plain(case, ["llama"])
    for name in ("kill", "garbage"):
        (folder := case.folder / f"device-{name}").mkdir()
        env = on_device.environment(folder=folder, faults=f"{name}:activations:30:1")
        run = launch(case, name, env=env, **arguments)
        assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()


@pytest.mark.soak
def test_a_run_resumes_with_another_degree(case):
    command = [LOOPS, "out.pt", "llama"]
    launch(case, "run", command, options=[*TWO, "--steps=1"])
    assert "--rewind latest" in launch(case, "run", command, status=2).text()
    run = launch(case, "run", command, options=["--rewind=latest"])
    assert "resumed from step 1" in run.text(), run.text()
    assert_as_plain(case, ["llama"])


@pytest.mark.soak
@pytest.mark.cold
@pytest.mark.parametrize(
    ("backend", "shapes"), [("aot_eager", {}), ("inductor", {"ONE_LENGTH": "1"})]
)
def test_a_compiled_model_has_the_weights_of_plain_python(case, backend, shapes):
    env = {"BACKEND": backend, **shapes}
    run = launch(case, "run", [LOOPS, "out.pt", "llama"], options=TWO, env=env)
    assert re.search("compiled exchanges: [1-9]", run.text()), run.text()
    assert_as_plain(case, ["llama"], env=shapes)


@pytest.mark.soak
def test_the_check_passes(case):
    command, options = [LOOPS, "out.pt", "llama"], [*TWO, "--shards=2", "--check"]
    run = launch(case, "run", command, options=options, env={"STEPS": "4"})
    assert "check passed" in run.text() and "DIFFERS" not in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.forks("trl")
def test_trainers_have_the_weights_of_plain_python(case):
    need("trl")
    names = {"trainer": 1e-5, "sft": 1e-5, "dpo": 1e-5, "grpo": 1e-5, "bf16": 2e-2}
    plain(case, [TRAINERS, "plain", *names])
    run = launch(case, "run", [TRAINERS, "out", *names], options=TWO, env={"CP_SIZE": "2"})
    assert "takes the place of the script's ParallelismConfig(cp_size=2)" in run.text()
    for name, tolerance in names.items():
        folders = case.folder / "out" / name, case.folder / "plain" / name
        weights = [load_file(each / "model.safetensors") for each in folders]
        torch.testing.assert_close(*weights, rtol=0, atol=tolerance)
        histories = [json.loads((each / "history.json").read_text()) for each in folders]
        assert_close(*histories, tolerance)
    run = launch(case, "none", [TRAINERS, "out", "trainer"], env={"CP_SIZE": "2"}, status=2)
    assert "give --context-parallel 2" in run.text(), run.text()
