"""Sharded layers compute on plain gathered weights, and `fsdp` brings bf16 activations."""

import re

import pytest
from curves import distance_of_curves
from interpreter import needs
from launching import SCRIPTS, launch, plain, sha_of

TRAINER = SCRIPTS / "fsdp_trainer.py"
SMALL_WINDOWS = ["cluster.prefetch_mb=0.004"]


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_gathered_weights_change_no_bit_and_are_freed(case):
    command = [SCRIPTS / "plain_weights_checks.py"]
    expected = re.findall("GRADIENTS .*", plain(case, command))
    text = launch(case, "run", command, sets=SMALL_WINDOWS, options=["--shards=2"]).text()
    assert re.findall("GRADIENTS .*", text) == expected and len(expected) == 24
    costs = re.findall(r"COST (\w+) (\d+) (\d+)", text)
    operators = {name: int(count) for name, count, _ in costs}
    assert operators["ordinary"] == operators["checkpointed"] == operators["uncached"] == 0
    assert operators["distilled"] == 0 < operators["patched"]
    # Each of 16 trained weights and biases has its cast, and one operator that gathers it.
    assert operators["cached"] == 16 * 2 * 2
    # The other worker owns 16 matrices.
    assert 0 < max(int(alive) for _, _, alive in costs) <= 8, costs


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_bf16_activations_have_one_hash_on_any_shards_and_through_a_kill(case):
    needs("transformers", "peft")
    variants = ["checkpointed", "tied", "lora-checkpointed", "moe", "compiled", "unasked"]
    variants += ["prompted", "whole"]
    one = launch(case, "1", [TRAINER, *variants], options=["--lanes=1"])
    expected = re.findall("RESULT .*", one.text())
    assert len(expected) == len(variants)
    # The model that is compiled as a whole prints nothing.
    streams = {(each, "float32" if each == "unasked" else "bfloat16") for each in variants[:-1]}
    assert set(re.findall(r"STREAM (\S+) torch.(\w+)", one.text())) == streams
    for shards, sets, kills in ((2, ["checkpoint.every=2"], [4]), (4, SMALL_WINDOWS, [])):
        options = ["--lanes=1", f"--shards={shards}"]
        inject = [f"kill:replica=0,step={step}" for step in kills]
        run = launch(
            case, str(shards), [TRAINER, *variants], sets=sets, inject=inject, options=options
        )
        assert re.findall("RESULT .*", run.text()) == expected and sha_of(run) == sha_of(one)


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_bf16_activations_reach_parallel_experts(case):
    """Unlike Mixtral's norms, those of gpt-oss give their experts bf16."""
    needs("transformers")
    hashes = set()
    for degree in (1, 2):
        options = ["--lanes=1", f"--shards={degree}", f"--expert-parallel={degree}"]
        run = launch(case, str(degree), [TRAINER, "gpt_oss-checkpointed"], options=options)
        assert "torch.bfloat16" in run.text()
        hashes.add((sha_of(run), *re.findall("RESULT .*", run.text())))
    assert len(hashes) == 1


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_gradients_are_as_close_to_float64_as_those_of_fsdp2(case):
    needs("transformers")
    script = SCRIPTS / "gradient_errors.py"
    texts = [launch(case, "run", [script, "teson"]).text()]
    texts.append(plain(case, [script, "fsdp2"], env={"GLOO_SOCKET_IFNAME": "lo"}))
    own, peer = (list(map(float, re.findall("ERROR (.*)", each))) for each in texts)
    print(f"teson: {own}, FSDP2: {peer}")
    assert len(own) == len(peer) == 4 and all(0 < a <= b < 0.05 for a, b in zip(own, peer))


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_over_300_steps_bf16_activations_change_the_loss_less_than_a_second_seed(case):
    needs("transformers")
    text = launch(case, "run", [SCRIPTS / "loss_curves.py"]).text()
    before, *others = (list(map(float, each.split())) for each in re.findall("LOSSES (.*)", text))
    own, other_seed = (distance_of_curves(each, before) for each in others)
    print(f"bf16 activations: {own}; a second seed: {other_seed}; {before[0]} to {before[-1]}")
    assert before[-1] < 0.8 * before[0] and 0 < own <= other_seed
