"""`teson launch` on GPUs."""

import json
import random
import re

import on_gpus
import pytest
import sweeps
from baselines import baseline
from on_gpus import (
    IS_REAL,
    PHASES,
    SCRIPTS,
    WAITING,
    launch,
    losses_in,
    needs_real_gpu,
    plain,
    sha_of,
)

pytestmark = pytest.mark.soak

TRAINER = [SCRIPTS / "trainer.py", *(["long"] if IS_REAL else [])]
LOOP, TRL = SCRIPTS / "loop.py", SCRIPTS / "post_training.py"
KILLED = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=4,phase=reduce"]}
SHARDED = {"options": ["--shards=2"]}
LOSES_BITS = "has no deterministic kernel"


@baseline
def sha_of_one_worker(case, *command):
    return sha_of(launch(case, "one", command))


@baseline
def plain_output(case, *command):
    return plain(case, *command)


def assert_follows_plain_python(case, run, command, tolerance=0.01):
    expected = losses_in(plain_output(case, *command))
    assert expected and losses_in(run.text()) == pytest.approx(expected, rel=tolerance), run.text()


def test_a_trainer_follows_plain_python_and_repeats_its_hash(case):
    run = launch(case, "run", TRAINER)
    assert sha_of(run) == sha_of_one_worker(case, *TRAINER) and LOSES_BITS not in run.text()
    assert_follows_plain_python(case, run, TRAINER)


@pytest.mark.parametrize("transport", ["staged", "nccl"])
def test_shards_have_the_same_hash(case, transport):
    run = launch(case, "run", TRAINER, transport=transport, **SHARDED)
    on_gpus.assert_transport(run, transport)
    assert sha_of(run) == sha_of_one_worker(case, *TRAINER)


@pytest.mark.parametrize(
    ("phase", "shards", "transport"),
    [(phase, 1, "nccl") for phase in PHASES]
    + [(phase, 1, "staged") for phase in PHASES[1:3]]
    + [(phase, 2, "nccl") for phase in PHASES[:2]],
)
def test_a_kill_in_each_phase_keeps_the_hash(case, phase, shards, transport):
    """A job has one kill, since a second might come before the replacement has caught up."""
    kills, sets = on_gpus.kills_in([phase]), [*WAITING, "checkpoint.every=2"]
    layout = {"replicas": 2, "options": [f"--shards={shards}"], "transport": transport}
    run = launch(case, "run", TRAINER, sets=sets, inject=kills, **layout)
    on_gpus.assert_transport(run, transport)
    assert sha_of(run, len(kills)) == sha_of_one_worker(case, *TRAINER)


def test_a_resume_on_shards_keeps_the_hash(case):
    launch(case, "run", TRAINER, options=["--steps=5"])
    assert sha_of(launch(case, "run", TRAINER, **SHARDED)) == sha_of_one_worker(case, *TRAINER)


@pytest.mark.parametrize("kind", ["context", "tensor"])
def test_a_split_follows_plain_python(case, kind):
    run = launch(case, "run", TRAINER, options=[f"--{kind}-parallel=2"])
    assert_follows_plain_python(case, run, TRAINER)


def test_padding_lora_and_checkpointing_keep_their_hash_through_a_kill(case):
    command = [*TRAINER, "padded", "lora", "checkpointing"]
    run = launch(case, "run", command, **KILLED)
    assert sha_of(run, 1) == sha_of_one_worker(case, *command)
    assert_follows_plain_python(case, run, command)


def test_expandable_segments_keep_the_hash(case, monkeypatch):
    if not IS_REAL:
        pytest.skip("the mock has no virtual memory management; see make test-gpu")
    expected = sha_of_one_worker(case, *TRAINER)
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    assert sha_of(launch(case, "run", [*TRAINER, "empty_cache"], **KILLED), 1) == expected


@needs_real_gpu("Triton kernel")
@pytest.mark.parametrize("feature", ["compile", "liger", "flex"])
def test_triton_kernels_follow_plain_python_and_keep_their_hash(case, feature):
    command = [*TRAINER, feature]
    run = launch(case, "run", command, **SHARDED)
    assert_follows_plain_python(case, run, TRAINER)
    assert sha_of(run) == sha_of_one_worker(case, *command)


@needs_real_gpu("Triton kernel")
def test_flex_attention_takes_batches_of_any_length(case):
    command = [SCRIPTS / "trainer.py", "ragged"]
    run = on_gpus.finish(on_gpus.start_script(case, "run", [*command, "flex"]), seconds=30)
    assert_follows_plain_python(case, run, command)


@pytest.mark.parametrize(("kind", "layout"), [("sft", KILLED), ("dpo", SHARDED), ("grpo", KILLED)])
def test_the_trainers_of_trl_keep_their_hash(case, kind, layout):
    if not IS_REAL:
        pytest.skip("TRL has Triton kernels, so tests/cuda has its tests for the mock")
    run = launch(case, "run", [TRL, kind], **layout)
    assert sha_of(run, len(layout.get("inject", ()))) == sha_of_one_worker(case, TRL, kind)
    if kind != "grpo":  # It samples.
        assert_follows_plain_python(case, run, [TRL, kind], tolerance=0.03)


@pytest.mark.parametrize(
    "kind", ["convolution", "fp16", pytest.param("lstm", marks=needs_real_gpu("RNN of cuDNN"))]
)
def test_a_loop_keeps_its_hash_through_a_kill_and_on_shards(case, kind):
    run = launch(case, "run", [LOOP, kind], **KILLED)
    assert sha_of(run, 1) == sha_of(launch(case, "shards", [LOOP, kind], **SHARDED))
    if kind != "lstm":  # It has dropout.
        assert_follows_plain_python(case, run, [LOOP, kind], tolerance=1e-3)


@needs_real_gpu("CUDA graph")
def test_reduce_overhead_follows_plain_python(case):
    for name, layout in (("replicas", KILLED), ("shards", SHARDED)):
        run = launch(case, name, [LOOP, "graphs"], **layout)
        assert_follows_plain_python(case, run, [LOOP, "eager"], tolerance=1e-3)
        assert ("uses no CUDA graphs" in run.text()) == (name == "shards"), run.text()


def test_an_operator_without_a_deterministic_kernel_trains_through_a_kill_and_a_resume(case):
    command, sets = [LOOP, "segmentation"], [*WAITING, "cluster.audit_cost=1"]
    first = launch(case, "run", command, **KILLED | {"sets": sets}, options=["--steps=6"])
    assert first.text().count(LOSES_BITS) == 1 and first.summary()["steps_lost"] == 0, first.text()
    assert LOSES_BITS in json.dumps(first.lines("events.jsonl"))
    second = launch(case, "run", command, replicas=2, sets=sets)
    expected = losses_in(plain_output(case, *command))
    assert losses_in(first.text() + second.text()) == pytest.approx(expected, rel=1e-3)
    insisting = launch(case, "insists", command, status=2, options=["--deterministic"])
    assert "which --deterministic and --check need" in insisting.text(), insisting.text()


@pytest.mark.parametrize(
    "mistake", ["memory", pytest.param("label", marks=needs_real_gpu("device-side assert"))]
)
def test_a_mistake_names_the_scripts_line_and_blames_no_host(case, mistake):
    run = on_gpus.start_script(case, "run", [LOOP, mistake], replicas=2).wait(on_gpus.SECONDS)
    last = run.text().splitlines()[-1]
    assert run.status in (1, 2) and re.search(r"loop.py:\d+, in train", last), run.text()[-6000:]
    # As under plain Python, an assert is raised only by a later call of the GPU.
    assert "# MEMORY" in run.text() if mistake == "memory" else "device-side assert" in last
    on_gpus.assert_blames_no_host(run)


MODELS = {
    "torchvision": "alexnet vgg11 resnet18 densenet121 mobilenet_v3_small efficientnet_b0 "
    "squeezenet1_1 shufflenet_v2_x0_5 regnet_y_400mf convnext_tiny swin_t vit_b_32 mnasnet0_5",
    "timm": "resnet10t vit_tiny_patch16_224 convnextv2_atto mobilevit_xxs poolformer_s12 "
    "levit_128s efficientformer_l1 pvt_v2_b0 resnest14d coat_lite_tiny xcit_nano_12_p16_224",
    "transformers": "gpt2 gpt_neox opt qwen2 qwen3 gemma2 phi olmo2 mistral mixtral stablelm",
    "segmentation": "fcn_resnet50 deeplabv3_mobilenet_v3_large lraspp_mobilenet_v3_large",
    "ctc": "wav2vec2 hubert wavlm",
}
DRAWN = [
    f"{library}:{name}"
    for (library, names), count in zip(MODELS.items(), (3, 3, 3, 2, 1))
    for name in random.Random(sweeps.SEED).sample(names.split(), count)
]


@pytest.mark.parametrize("number", range(len(DRAWN)))
def test_a_public_model_trains_as_under_plain_python(case, number):
    if not IS_REAL and not DRAWN[number].startswith("transformers"):
        pytest.skip("it is too large for the mock; see make test-gpu")
    print(command := [SCRIPTS / "public_model.py", DRAWN[number]])
    text, run = plain(case, *command), launch(case, "run", command)
    assert sha_of(run) and len(losses_in(run.text())) == len(losses_in(text)) == 3
    if "with dropout" not in text:
        assert losses_in(run.text())[0] == pytest.approx(losses_in(text)[0], rel=1e-3)
