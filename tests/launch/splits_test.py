"""Context and tensor parallelism have the result of plain Python, or refuse the script."""

import json
import random
import re

import on_device
import pytest
import tiny_models
from launching import LOOP, SCRIPTS, WAITING, assert_close, launch, plain, sha_of
from preparing import need
from reference import torch
from safetensors.torch import load_file
from sweeps import SEED

pytestmark = pytest.mark.forks("transformers")

LOOPS, TRAINERS = SCRIPTS / "split_loops.py", SCRIPTS / "split_trainers.py"
TWO = ["--context-parallel=2"]
both = pytest.mark.parametrize("kind", ["context", "tensor"])
EXACT = """llama eager window reentrant softcap experts lora padding packing own_loss block_hook
adversarial prefix_cache biases some_whole no_keywords no_keywords_reentrant sinks
convolution convolution+padding linear_attention linear_attention+padding one_shift
convolution+first_probe late_positions gemma gemma_unshared gemma_recomputed""".split()
UNCUT = {
    "fused": "its plan cuts no layer by columns and then by rows",
    "wrong_plan": "splitting changes its output",
}
# These have a layer or a block that must run on all tokens, for this reason.
WHOLE = {
    "loss": "it changes `side_losses`",
    "attached": "it attaches a loss",
    "count": "it changes `a tensor`",
    "tokens": "it changes `tokens['seen']`",
    "capacity": "on how many others are like it",
    "backward_mixing": "splitting changes its gradients",
    "inner_reentrant": "alone has a reentrant recomputation",
    "only_mixers": "computes each MambaMixer on all tokens",
    "zero_shift": "cannot split LlamaDecoderLayer, since it mixes tokens outside",
    "looping_experts": "its path depends on its tokens",
    "drop_path": "draws a random number for a whole sequence",
    "by_length": "splitting changes its output",
    "module_hook": "its Linear has a hook",
    "parameter_hook": "a parameter of its Linear has a hook",
}
REFUSED = {
    "one_head": "does not divide the model's 1 key/value heads",
    "default_cache": "Pass use_cache=True",
    "attentions": "returns `attentions`",
    "parameter_gradient": "torch.autograd.grad",
    "other_data": "have different inputs",
}


def two(kind):
    return [f"--{kind}-parallel=2"]


def assert_as_plain(case, names, tolerance=1e-5, env=None):
    plain(case, [LOOPS, "plain.pt", *names], env)
    expected, results = (torch.load(case.folder / file) for file in ("plain.pt", "out.pt"))
    for name in names:
        assert not isinstance(results[name], str), results[name]
        torch.testing.assert_close(
            results[name], expected[name], rtol=1e-5, atol=tolerance, equal_nan=True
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
def test_routers_balance_all_tokens_and_gemma_4_is_split(case):
    names = ["loss", "capacity", "gemma"]
    run = launch(case, "run", [LOOPS, "out.pt", *names], options=TWO)
    assert "computes each Router on all tokens" in run.text(), run.text()
    assert "cannot split" not in run.text() and "Gemma4" not in run.text(), run.text()
    assert_as_plain(case, names)


@pytest.mark.soak
@both
def test_what_cannot_be_split_runs_on_all_tokens(case, kind):
    run = launch(case, "run", [LOOPS, "out.pt", *WHOLE], options=two(kind))
    for reason in WHOLE.values():
        assert reason in run.text(), run.text()
    assert_as_plain(case, list(WHOLE))


@pytest.mark.soak
def test_a_block_that_does_not_fit_whole_is_checked_on_fewer_tokens(case):
    command = [LOOPS, "out.pt", "no_room+padding"]
    run = launch(case, "run", command, options=TWO, env={"HALF_THE_ROOM": "1"})
    assert "checks shorter sequences" in run.text(), run.text()
    assert_as_plain(case, ["no_room+padding"])


@pytest.mark.soak
@both
def test_every_kind_of_model_and_loss_has_the_weights_of_plain_python(case, kind):
    run = launch(case, "run", [LOOPS, "out.pt", *EXACT, "autocast"], options=two(kind))
    assert run.text().count("microbatch of 12 in llama") == 2, run.text()  # once in each step
    assert "tp_plan of Qwen3DecoderLayer" not in run.text(), run.text()
    assert "computes each Lfm2ShortConv on all tokens" in run.text(), run.text()
    assert "computes each GptOssAttention" not in run.text(), run.text()
    assert_as_plain(case, EXACT)
    assert_as_plain(case, ["autocast"], tolerance=5e-3)


@pytest.mark.soak
@both
def test_four_workers_split_sequences_of_any_length(case, kind):
    """One microbatch has fewer tokens than there are workers."""
    names = ["window", "experts", "own_loss"]
    launch(case, "run", [LOOPS, "out.pt", *names], options=[f"--{kind}-parallel=4"])
    assert_as_plain(case, names)


@pytest.mark.soak
@both
def test_a_wrong_split_is_never_trained(case, kind):
    launch(case, "run", [LOOPS, "out.pt", *REFUSED], options=two(kind))
    for name, message in torch.load(case.folder / "out.pt").items():
        assert REFUSED[name] in message, (name, message)
    run = launch(case, "other", [LOOP, "out.json"], options=TWO, status=2)
    assert "the script trains none" in run.text(), run.text()


@pytest.mark.soak
def test_blocks_without_a_usable_plan_keep_whole_weights(case):
    run = launch(case, "run", [LOOPS, "out.pt", *UNCUT], options=two("tensor"))
    for reason in UNCUT.values():
        assert f"since {reason}" in run.text(), run.text()
    assert_as_plain(case, list(UNCUT))


@pytest.mark.soak
@both
def test_blocks_send_no_more_than_the_textbook_and_need_no_negotiation(case, kind):
    env = {"STEPS": "3", "ONE_LENGTH": "1", "COUNTS": "1"}
    sets = ["cluster.prefetch_mb=0.002"]
    run = launch(case, "run", [LOOPS, "out.pt", "deep"], options=two(kind), sets=sets, env=env)
    # This is the backward pass of one microbatch, and the forward pass of the next.
    lines = (run.folder / "logs/worker-0.log").read_text().split("microbatch of")[-2]
    sent = sum(map(int, re.findall(r"SENT (\d+)", lines)))
    # Ulysses sends half of the queries, keys, values and outputs, in both passes. Megatron sends
    # the hidden states in four all-gathers and four reduce-scatters.
    per_token = 48 + 24 + 24 + 48 if kind == "context" else 8 * 32
    textbook = 4 * 4 * 23 * per_token  # for four blocks, in fp32, and half of 46 tokens
    print(f"{sent / textbook:.3f} of the textbook's bytes, {lines.count('NEG')} negotiations")
    assert 0.9 * textbook < sent <= 1.1 * textbook and lines.count("NEGOTIATION") < 4


@pytest.mark.soak
@both
def test_random_architectures_match_or_are_refused(case, kind):
    names = random.Random(SEED).sample(sorted(tiny_models.CAUSAL), 20)
    script = SCRIPTS / "split_architectures.py"
    plain(case, [script, "plain.pt", *names])
    launch(case, "run", [script, "out.pt", *names], options=two(kind))
    expected, found = (torch.load(case.folder / file) for file in ("plain.pt", "out.pt"))
    for name in names:
        print(name, found[name][:200] if isinstance(found[name], str) else "matches")
    for name in names:
        if isinstance(expected[name], str):
            assert isinstance(found[name], str), name
        elif isinstance(found[name], str):
            assert found[name].startswith("Refusal"), name
        else:
            torch.testing.assert_close(found[name], expected[name], rtol=1e-5, atol=1e-5)


def test_other_splits_are_refused_before_the_start(case):
    for options, part in [
        (["--context-parallel=3"], "power of two"),
        ([*TWO, "--shards=2", "--expert-parallel=2"], "cannot be combined"),
        (["--tensor-parallel=3"], "power of two"),
        ([*TWO, "--tensor-parallel=2"], "cannot be combined"),
        (["--set=cluster.pipeline_parallel=2"], "does not support this key"),
    ]:
        run = launch(case, "run", [LOOP, "out.json"], options=options, status=2)
        assert part in run.text(), run.text()


@pytest.mark.soak
@both
def test_replicas_shards_windows_and_kills_change_no_bit(case, kind):
    """The model has dropout, and recomputes its blocks."""
    arguments = {"command": [LOOPS, "out.pt", "dropout+some_whole"]}
    arguments["env"] = {"STEPS": "8", "SLICED": "1"}
    expected = sha_of(launch(case, "one", options=two(kind), **arguments))
    options = [*two(kind), "--shards=2", "--steps=6"]
    launch(case, "run", options=options, sets=["cluster.prefetch_mb=0.002"], **arguments)
    kill = ["kill:replica=0,step=7,phase=compute"]
    run = launch(case, "run", replicas=2, options=two(kind), sets=WAITING, inject=kill, **arguments)
    assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()
    run = launch(case, "ordered", options=[*two(kind), "--in-order"], **arguments)
    assert sha_of(run) == expected


@pytest.mark.soak
@both
def test_a_fault_within_an_exchange_of_activations_changes_no_bit(case, kind):
    arguments = {"command": [LOOPS, "out.pt", "llama"], "options": two(kind)}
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
    assert "--accept-changes" in launch(case, "run", command, status=2).text()
    run = launch(case, "run", command, options=["--rewind=latest"])
    assert "resumed from step 1" in run.text(), run.text()
    assert_as_plain(case, ["llama"])


@pytest.mark.soak
@pytest.mark.cold
@pytest.mark.parametrize(
    ("backend", "shapes", "name"),
    [
        ("aot_eager", {}, "llama"),
        ("aot_eager", {}, "no_keywords"),
        ("aot_eager", {}, "convolution"),
        ("inductor", {"ONE_LENGTH": "1"}, "llama"),
    ],
)
def test_a_compiled_model_has_the_weights_of_plain_python(case, backend, shapes, name):
    env = {"BACKEND": backend, **shapes}
    run = launch(case, "run", [LOOPS, "out.pt", name], options=TWO, env=env)
    if name != "convolution":  # The recomputation of a mixer is not compiled.
        assert re.search("compiled exchanges: [1-9]", run.text()), run.text()
    assert_as_plain(case, [name], env=shapes)


@pytest.mark.soak
def test_the_check_passes(case):
    command, options = [LOOPS, "out.pt", "llama"], [*TWO, "--shards=2", "--check"]
    run = launch(case, "run", command, options=options, env={"STEPS": "4"})
    assert "check passed" in run.text() and "DIFFERS" not in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.forks("trl")
@both
def test_trainers_have_the_weights_of_plain_python(case, kind):
    need("trl")
    names = {"trainer": 1e-5, "sft": 1e-5, "dpo": 1e-5, "grpo": 1e-5, "bf16": 2e-2}
    plain(case, [TRAINERS, "plain", *names])
    run = launch(case, "run", [TRAINERS, "out", *names], options=two(kind), env={"CP_SIZE": "2"})
    assert "takes the place of the script's ParallelismConfig(cp_size=2)" in run.text()
    for name, tolerance in names.items():
        folders = case.folder / "out" / name, case.folder / "plain" / name
        weights = [load_file(each / "model.safetensors") for each in folders]
        torch.testing.assert_close(*weights, rtol=0, atol=tolerance)
        histories = [json.loads((each / "history.json").read_text()) for each in folders]
        assert_close(*histories, tolerance)
    run = launch(case, "none", [TRAINERS, "out", "trainer"], env={"CP_SIZE": "2"}, status=2)
    assert "give --context-parallel 2" in run.text(), run.text()


@pytest.mark.soak
def test_a_distributed_config_is_translated(case):
    tiny_models.build("llama", num_key_value_heads=2).save_pretrained(case.folder / "model")
    command = [LOOPS, "out.pt", "loaded"]
    run = launch(case, "run", command, options=two("tensor"), env={"TP_SIZE": "2"})
    assert "takes the place of the script's DistributedConfig(tp_size=2)" in run.text()
    assert_as_plain(case, ["loaded"])
    run = launch(case, "none", command, env={"TP_SIZE": "2"}, status=2)
    assert "give --tensor-parallel 2" in run.text(), run.text()


@pytest.mark.soak
def test_buckets_and_a_budget_size_the_windows_and_change_no_bit(case):
    def train(name, *sets):
        """Returns the run, and the parameters in its windows, in the second step and the last."""
        command, env = [LOOPS, "out.pt", "deep"], {"STEPS": "5", "COUNTS": "1"}
        sets = ["cluster.prefetch_mb=0.1", *sets]
        run = launch(case, name, command, options=["--shards=2"], sets=sets, env=env)
        passes = (run.folder / "logs/worker-0.log").read_text().split("microbatch of")
        texts = passes[3], passes[-3] + passes[-2]
        sizes = ({*map(int, re.findall(r"WINDOW ([1-9]\d*)", text))} for text in texts)
        return run, *sizes

    usual, _, windows = train("usual")
    assert max(windows) > 9  # A block has nine parameters.
    named, _, windows = train("named", 'cluster.buckets=["*.self_attn", "*.mlp", "*.typo"]')
    assert {3, 4} <= windows <= {1, 2, 3, 4} and "*.typo" in named.text(), named.text()
    ample, first, last = train("ample", "train.memory_budget=1e12")
    assert first == {1} and max(last) > 9 and "memory_budget" not in ample.text(), ample.text()
    tight, first, last = train("tight", "train.memory_budget=1e6")
    assert first == last == {1} and "with the smallest windows" in tight.text(), tight.text()
    assert sha_of(named) == sha_of(ample) == sha_of(tight) == sha_of(usual)
