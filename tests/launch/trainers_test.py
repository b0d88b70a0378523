"""TRL's own scripts, a Trainer and a hand-written loop under `teson launch`, in every layout."""

import contextlib
import json
import os
import pathlib
import random
import shutil
import signal
import subprocess
import time

import pytest
import tiny_models
from harness import TESON, wait_until
from launching import (
    LOOP,
    SCRIPTS,
    STATE_WARNING,
    assert_close,
    epochs_with,
    held,
    launch,
    plain,
    read_lines,
    send,
    sha_of,
    start,
    workers,
)
from preparing import need, write_lines
from reference import torch, transformers
from sweeps import IS_WHOLE, SEED, sample

pytestmark = pytest.mark.forks("trl")

need("trl")
CLASSIFIER = SCRIPTS / "classifier.py"
PHASES = ("compute", "reduce", "vote", "apply")


def scale(run, replicas):
    command = [TESON, "scale", "--no-wait", run.folder, f"--replicas={replicas}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def with_random_kills(case, command):
    choice = random.Random(f"{SEED} {command('killed')[1:]}")
    # The leader dies first. With min_replicas the others wait, so that no replacement comes late.
    steps = choice.randint(2, 5), choice.randint(9, 12)
    kills = [
        f"kill:replica={replica},step={step},phase={choice.choice(PHASES)}"
        for replica, step in zip((0, choice.randrange(3)), steps)
    ]
    print(f"    {kills}", flush=True)
    sets = ["cluster.min_replicas=3"]
    run = launch(case, "killed", command("killed"), replicas=3, inject=kills, sets=sets)
    assert run.summary()["steps_lost"] == 0 and run.text().count("is back at step") == 2, run.text()
    return run


def scaled_and_then_all_killed(case, command):
    run = start(case, "scaled", command("scaled"), sets=["checkpoint.every=4"])
    run.wait_step(1, seconds=180)
    with held(run) as wait:
        scale(run, 2)
        wait(lambda: epochs_with(run, 2) > 0)
    joined = lambda: [line["step"] for line in run.lines("metrics.jsonl") if line["replicas"] == 2]  # noqa: E731
    wait_until(lambda: joined() and run.step() >= 6 and run.step() % 4 > 1, 120, run.text)
    send(workers(run), signal.SIGKILL)
    assert run.wait(180).status == 0, run.text()
    assert "resumed from step" in run.text() and run.summary()["steps_lost"] > 0, run.text()
    return run


def sharded_and_then_resharded(case, command):
    kill, sets = ["kill:replica=0,step=3,phase=reduce"], ["cluster.min_replicas=2"]
    options = ["--shards=2", "--steps=10"]
    run = launch(
        case, "sharded", command("sharded"), replicas=2, inject=kill, sets=sets, options=options
    )
    assert "is back at step" in run.text(), run.text()
    return launch(case, "sharded", command("sharded"), options=["--shards=4"])


SCENARIOS = [sharded_and_then_resharded, with_random_kills, scaled_and_then_all_killed]


def in_turn(turn):
    """In a sampled run, each trainer gets one scenario, and the next `turn` gets the next."""
    return sample(SCENARIOS[turn:] + SCENARIOS[:turn], 1)


def assert_one_result(case, scenarios, command, lines_of, tolerance=1e-5):
    """`command` and `lines_of` take the name of an output folder."""
    alone = launch(case, "one", command("one"))
    if tolerance:
        plain(case, command("plain"))
        assert_close(lines_of("one"), lines_of("plain"), tolerance)
    for scenario in scenarios:
        run = scenario(case, command)
        assert sha_of(run) == sha_of(alone), run.text()
        assert not STATE_WARNING.search(run.text()), run.text()
        assert "all microbatches, in order" not in run.text(), run.text()
        assert_close(lines_of(run.folder.name), lines_of("one"), 0)


def history(case):
    def lines_of(name):
        last = max((case.folder / f"{name}-out").glob("checkpoint-*"), key=os.path.getmtime)
        return json.loads((last / "trainer_state.json").read_text())["log_history"]

    return lines_of


def trl_command(case, script, record, *options):
    transformers.set_seed(0)
    tokenizer = tiny_models.tokenizer()
    tokenizer.pad_token = "<|endoftext|>"
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=259, num_hidden_layers=1, **sizes, **tiny_models.IDS
    )
    transformers.LlamaForCausalLM(config).save_pretrained(case.folder / "model")
    tokenizer.save_pretrained(case.folder / "model")
    (case.folder / "data").mkdir()
    # An epoch has 10 steps, of which the last is short.
    for split, numbers in (("train", range(76)), ("test", range(100, 112))):
        write_lines(case.folder / "data" / f"{split}.jsonl", [record(n) for n in numbers])
    (case.folder / "rewards.py").write_text(
        "def letters(completions, **_):\n"
        "    return [sum(map(str.isalpha, text)) / 4 for text in completions]\n"
    )
    os.environ["HF_DATASETS_CACHE"] = "cache"
    return lambda name: [
        *("-m", f"trl.scripts.{script}", "--model_name_or_path=model", "--dataset_name=data"),
        *(f"--output_dir={name}-out", "--use_cpu", "--bf16=false", "--report_to=none"),
        *("--per_device_train_batch_size=2", "--gradient_accumulation_steps=4", "--max_steps=24"),
        *("--per_device_eval_batch_size=4", "--eval_strategy=steps", "--eval_steps=8"),
        *("--logging_steps=2", "--save_steps=12", "--learning_rate=1e-3", *options),
    ]


def question(n):
    return {"prompt": f"What follows {n * n}?"}


def preference(n):
    return question(n) | {"chosen": f" {n * n + 1}", "rejected": " no idea" + "!" * (n % 5)}


@pytest.mark.soak
@pytest.mark.cold
def test_sft(case):
    """Every run has this kill and resume of TRL in processes that are no forks."""
    command = trl_command(
        case, "sft", lambda n: {"text": f"{n} squared is {n * n}. " * (1 + n % 3)}
    )
    assert_one_result(
        case, SCENARIOS if IS_WHOLE else [sharded_and_then_resharded], command, history(case)
    )
    name = "mean_token_accuracy"
    lines = map(json.loads, (case.folder / "one/logged/metrics.jsonl").read_text().splitlines())
    charted = {line["step"]: line["metrics"][name] for line in lines if name in line["metrics"]}
    assert charted == {line["step"]: line[name] for line in history(case)("one") if name in line}


@pytest.mark.soak
def test_a_resumed_mixture_of_experts_keeps_its_auxiliary_loss(case):
    command = trl_command(case, "sft", lambda n: {"text": f"{n} squared is {n * n}."})
    shutil.rmtree(case.folder / "model")
    tiny_models.build("qwen3_moe", output_router_logits=True).save_pretrained(case.folder / "model")
    tiny_models.tokenizer().save_pretrained(case.folder / "model")
    launch(case, "resumed", command("resumed"), options=["--steps=11"])
    assert sha_of(launch(case, "resumed", command("resumed"))) == sha_of(
        launch(case, "one", command("one"))
    )
    losses = [line["aux_loss"] for line in history(case)("resumed") if "aux_loss" in line]
    assert len(losses) == 12 and min(losses) > 0.5, losses


@pytest.mark.soak
def test_trl_with_expert_parallelism(case):
    """DPO has a reference model, and GRPO generates."""
    base = trl_command(case, "sft", lambda n: preference(n) | {"completion": f" {n}"})
    shutil.rmtree(case.folder / "model")
    tiny_models.build("qwen3_moe", output_router_logits=True).save_pretrained(case.folder / "model")
    tiny_models.tokenizer().save_pretrained(case.folder / "model")
    for script, options in sample((("sft", ()), ("dpo", ()), ("grpo", GRPO)), 1):
        runs, saved = [], []
        for name, layout in ((script, []), (f"{script}-2", ["--shards=2", "--expert-parallel=2"])):
            words = ["-m", f"trl.scripts.{script}", *base(name)[2:], *options, "--max_steps=8"]
            runs.append(launch(case, name, words, options=layout))
            saved.append((case.folder / f"{name}-out/model.safetensors").read_bytes())
        assert sha_of(runs[0]) == sha_of(runs[1]) and saved[0] == saved[1], script
        assert_close(history(case)(f"{script}-2"), history(case)(script), 0)
        last = runs[1].lines("metrics.jsonl")[-1]
        assert last["expert_load_min"] < 1 < last["expert_load_max"], last
        assert script != "sft" or last["router_aux_loss"] > 0.5, last


@pytest.mark.soak
def test_dpo(case):
    assert_one_result(case, in_turn(0), trl_command(case, "dpo", preference), history(case))


@pytest.mark.soak
def test_kto(case):
    def record(n):
        return question(n) | {"completion": f" {n * n + n % 2}", "label": n % 2 == 1}

    assert_one_result(case, in_turn(1), trl_command(case, "kto", record), history(case))


GRPO = ("--reward_funcs=rewards.letters", "--num_generations=4", "--max_completion_length=6")


@pytest.mark.soak
def test_grpo(case):
    command = trl_command(case, "grpo", question, *GRPO, "--num_iterations=2", "--beta=0.1")
    assert_one_result(case, in_turn(2), command, history(case), tolerance=None)


@pytest.mark.soak
@pytest.mark.parametrize("layout", [{"replicas": 2}, {"options": ["--shards=2"]}])
def test_the_tools_of_grpo_are_called_as_often_as_under_plain_python(case, layout):
    command, calls = [SCRIPTS / "grpo_tools.py"], case.folder / "calls"
    plain(case, command)
    assert len(os.listdir(calls)) == 3 * 4 * 4  # steps, completions and calls
    shutil.rmtree(calls)
    sets = [f"cluster.min_replicas={layout.get('replicas', 1)}"]
    launch(case, "run", command, sets=sets, **layout)
    assert len(os.listdir(calls)) == 3 * 4 * 4


SEEDED_SAMPLING = """
import torch, transformers

generate = transformers.GenerationMixin.generate


def row_by_row(self, input_ids, attention_mask, **others):
    rows = []
    for number, (ids, mask) in enumerate(zip(input_ids, attention_mask)):
        with torch.random.fork_rng():
            torch.manual_seed(int(ids[mask > 0].sum()) * 4 + number % 4)
            rows.append(generate(self, ids[None], attention_mask=mask[None], **others)[0])
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=256)


transformers.GenerationMixin.generate = row_by_row
"""


@pytest.mark.soak
def test_grpo_with_the_same_samples(case):
    """The module of the reward makes each completion's seed follow from its prompt."""
    command = trl_command(case, "grpo", question, *GRPO, "--num_iterations=2")
    with (case.folder / "rewards.py").open("a") as file:
        file.write(SEEDED_SAMPLING)
    plain(case, command("plain"))
    launch(case, "two", command("two"), replicas=2)
    assert_close(history(case)("two"), history(case)("plain"))


@pytest.mark.soak
def test_other_trainers(case):
    """With LoRA, packing and bf16 autocast, and with RLOO's generation."""
    lora = ("--use_peft", "--lora_r=2", "--packing", "--max_length=32", "--bf16=true")
    base = trl_command(case, "sft", lambda n: preference(n) | {"completion": f" {n}"})
    for script, options in sample([("sft", lora), ("rloo", GRPO), ("reward", ())], 1):
        words = ["-m", f"trl.scripts.{script}", *base(script)[2:], *options, "--max_steps=8"]
        sets, kill = ["cluster.min_replicas=2"], ["kill:replica=0,step=3"]
        killed = launch(case, f"{script}-killed", words, replicas=2, sets=sets, inject=kill)
        assert sha_of(killed) == sha_of(launch(case, script, words)), script
        sharded = launch(case, f"{script}-sharded", words, options=["--shards=2"])
        assert sha_of(sharded) == sha_of(killed), script


@pytest.mark.soak
def test_classifier(case):
    assert_one_result(case, in_turn(0), lambda name: [CLASSIFIER, f"{name}-out"], history(case))


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_hand_written_loop(case):
    def lines_of(name):
        results = json.loads((case.folder / f"{name}.json").read_text())
        return [{key: value} for key, values in results.items() for value in values]

    os.environ["EPOCHS"] = "8"
    assert_one_result(case, SCENARIOS, lambda name: [LOOP, f"{name}.json", "muon"], lines_of)
    del os.environ["EPOCHS"]


@pytest.mark.soak
@pytest.mark.parametrize(
    "options",
    sample(
        [
            ["stream", "lora", "stops_early"],
            ["workers"],
            ["random", "workers", "bf16"],
            ["random", "stream"],
        ],
        2,
    ),
)
def test_trainer_variants(case, options):
    sets = ["cluster.min_replicas=2"]
    name = "-".join(options)
    # A replacement trains from the third step on, and the early stop comes after step 9.
    kill = [f"kill:replica=0,step={7 if 'stops_early' in options else 8}"]
    run = launch(
        case, name, [CLASSIFIER, f"{name}-out", *options], replicas=2, sets=sets, inject=kill
    )
    command = [CLASSIFIER, f"{name}-alone", *options]
    if "random" in options:
        assert sha_of(run) == sha_of(launch(case, f"{name}-one", command)), options
    else:
        plain(case, command)
    lines = [read_lines(case.folder / f"{name}-{each}/lines.jsonl") for each in ("out", "alone")]
    assert_close(*lines)
    assert "is back at step" in run.text(), run.text()
    assert (run.summary()["steps"] < 18) == ("stops_early" in options), run.text()


@pytest.mark.soak
def test_a_replacement_enters_the_second_of_two_trainings(case):
    command = [SCRIPTS / "two_trainers.py"]
    plain(case, [*command, "plain-out"])
    # Replica 0 comes back in the middle of an epoch, and is the last to survive.
    kills = ["kill:replica=0,step=9", "kill:replica=1,step=13"]
    run = launch(
        case, "run", [*command, "out"], replicas=2, inject=kills, sets=["cluster.min_replicas=2"]
    )
    found, expected = (
        read_lines(case.folder / name / "result.json") for name in ("out", "plain-out")
    )
    assert "replica 0 is back" in run.text(), run.text()
    assert_close(found, expected)


@pytest.mark.soak
@pytest.mark.cold
def test_every_architecture_has_its_unsharded_results(case):
    script = SCRIPTS / "sharded_architectures.py"
    # `teson launch` refuses these in any layout: one keeps a seed in its layers, and the other
    # rescales its weights when it generates.
    kinds = sample(sorted({*tiny_models.KINDS} - {"reformer", "rwkv"}), 40)
    for shards in (1, 2):
        run = start(
            case, f"{shards}", [script, f"{shards}-out", *kinds], options=[f"--shards={shards}"]
        )
        assert run.wait(3600).status == 0, run.text()
    whole, sharded = (dict(read_lines(case.folder / f"{n}-out/found.jsonl")) for n in (1, 2))
    assert [kind for kind in whole if whole[kind] != sharded[kind]] == []
    assert sum(isinstance(each[0][0], float) for each in whole.values()) > (
        200 if IS_WHOLE else len(kinds) / 2
    )


@pytest.mark.soak
@pytest.mark.cold
def test_every_mixture_of_experts_has_its_unsharded_results(case):
    def is_fused(kind):
        with contextlib.suppress(Exception), torch.device("meta"):
            parts = tiny_models.build(kind).modules()
            return min(part.num_experts for part in parts if hasattr(part, "_apply_gate")) > 1

    script = SCRIPTS / "sharded_architectures.py"
    kinds = list(filter(is_fused, sample(tiny_models.KINDS, 60)))
    for name, layout in (("1", []), ("2", ["--shards=2", "--expert-parallel=2"])):
        run = start(case, name, [script, f"{name}-out", *kinds], options=layout)
        assert run.wait(3600).status == 0, run.text()
    whole, sliced = (dict(read_lines(case.folder / f"{n}-out/found.jsonl")) for n in (1, 2))
    assert [kind for kind in whole if whole[kind] != sliced[kind]] == []
    trained = sum(isinstance(each[0][0], float) for each in whole.values())
    print(f"    {trained} of {len(kinds)} architectures train")
    assert trained > (60 if IS_WHOLE else len(kinds) / 2)


@pytest.mark.soak
@pytest.mark.cold
def test_no_shard_holds_half_of_the_training_state(case):
    """TRL's SFT script trains and saves 0.47B parameters. With their gradients and AdamW's moments,
    they take 16 bytes each."""
    command = trl_command(case, "sft", lambda n: {"text": f"{n} squared is {n * n}."})
    sizes = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 28}
    config = transformers.LlamaConfig(vocab_size=259, num_attention_heads=8, **sizes)
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(case.folder / "model")
    state_bytes = 16 * model.num_parameters()
    del model
    words = [*command("large"), "--max_steps=2", "--eval_steps=2", "--save_steps=2"]
    run = start(case, "large", words, options=["--shards=4"])
    peaks = {}
    while run.process.poll() is None:
        for pid in run.processes():
            with contextlib.suppress(OSError, IndexError):
                status = pathlib.Path(f"/proc/{pid}/status").read_text()
                peaks[pid] = 1024 * int(status.split("VmHWM:")[1].split()[0])
        time.sleep(0.2)
    assert run.wait().status == 0, run.text()
    print(f"    state {state_bytes / 1e9:.2f} GB, peak {max(peaks.values()) / 1e9:.2f} GB")
    assert 2 * max(peaks.values()) < state_bytes
    saved = transformers.AutoModelForCausalLM.from_pretrained(case.folder / "large-out")
    assert 16 * saved.num_parameters() == state_bytes


@pytest.mark.soak
def test_lanes_give_the_batch_of_torchrun(case):
    env = {"ACCUMULATION": "2"}
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    plain(
        case,
        [*torchrun, "--standalone", "--local-addr=127.0.0.1", CLASSIFIER, "ddp-out", "even"],
        env=env | {"GLOO_SOCKET_IFNAME": "lo"},
    )
    command = [CLASSIFIER, "lanes-out", "even"]
    refused = launch(case, "refused", command, replicas=3, env=env, options=["--lanes=1"], status=2)
    assert "--torchrun-ranks 2" in refused.text(), refused.text()
    launch(case, "lanes", command, replicas=3, env=env, options=["--lanes=2"])
    # Under torchrun, the subclass's own numbers cover the samples of one rank only.
    keys = ("step", "epoch", "learning_rate", "loss", "grad_norm", "eval_loss", "eval_accuracy")
    found, expected = (
        [{key: line[key] for key in keys if key in line} for line in history(case)(name)]
        for name in ("lanes", "ddp")
    )
    assert_close(found, expected)


@pytest.mark.slow
def test_sft_keeps_its_bits_when_a_replica_of_two_shards_is_killed(case):
    command = trl_command(
        case, "sft", lambda n: {"text": f"{n} squared is {n * n}."}, "--max_steps=8"
    )
    alone = launch(case, "one", command("one"))
    # With min_replicas the survivor waits, so the replacement cannot miss the end.
    kill, sets = ["kill:replica=0,step=3,phase=reduce"], ["cluster.min_replicas=2"]
    run = launch(
        case,
        "killed",
        command("killed"),
        replicas=2,
        inject=kill,
        sets=sets,
        options=["--shards=2"],
    )
    assert "replica 0 is back" in run.text() and run.summary()["steps_lost"] == 0, run.text()
    assert sha_of(run) == sha_of(alone)
    assert not STATE_WARNING.search(run.text()), run.text()
    logged = history(case)("killed")
    assert_close(logged, history(case)("one"), 0)
    losses = [line["loss"] for line in logged if "loss" in line]
    assert len(losses) == 4 and losses[-1] < losses[0]
    saved = [case.folder / f"{name}-out/model.safetensors" for name in ("one", "killed")]
    assert saved[0].read_bytes() == saved[1].read_bytes()
