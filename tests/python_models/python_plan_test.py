"""`teson plan` and the memory checks of `teson train`, for Python models."""

import json
import re

import on_device
import pytest
from harness import SOURCE, TINY
from interpreter import MODEL_FILES, PYTHON, needs_python, needs_transformers

pytestmark = pytest.mark.forks("torch")

MODELS = MODEL_FILES / "planned_models.py"
BLOCK = 2 * 512 * 1024 + 1024 + 512
PARAMETERS = 6 * BLOCK + 2 * 2048 * 512
LLAMA_3_8B = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 128256,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
    "torch_dtype": "bfloat16",
}


def model(name, route="compiler"):
    needs_python()
    return [
        f"model.module={MODELS}:{name}",
        f"model.python={PYTHON}",
        f"train.route={route}",
        "train.steps=2",
        "train.evaluate_batches=0",
        "optimizer.warmup_steps=0",
        'cluster.buckets=["blocks.*"]',
    ]


@pytest.mark.soak
def test_the_plan_has_the_peak_of_the_test_device(case):
    sets = model("mostly_frozen") + on_device.mesh(1, 2) + ["batch.sequences=8"]
    plan = on_device.plan(TINY, on_device.SETS + sets)
    assert (plan["parameters"], plan["frozen_parameters"]) == (PARAMETERS, PARAMETERS - BLOCK), plan
    assert plan["activations_from"] == "dry_run", plan
    peak = max(device["peak_bytes"] for device in on_device.train(case, sets).devices)
    print(f"planned {plan['device_peak_bytes']}, peak {peak}")
    assert abs(plan["device_peak_bytes"] / peak - 1) < 0.02


@pytest.mark.soak
def test_a_job_too_large_for_its_gpus_is_refused_with_a_layout_that_trains(case):
    # The training state alone takes 134 MB unsharded.
    sets = model("Residual") + on_device.mesh(2, 1) + ["train.memory_budget=150e6"]
    refusal = on_device.train(case, sets, name="run", status=2).text()
    layout = re.findall(r"--set (\S+)", refusal)
    assert "does not fit train.memory_budget" in refusal and layout, refusal
    run = on_device.train(case, sets + layout, name="run")
    assert max(device["peak_bytes"] for device in run.devices) < 150e6


@pytest.mark.slow
def test_a_tight_budget_on_cpus_enables_activation_checkpointing(case):
    sets = model("Residual") + ["cluster.replicas=1", "batch.lanes=1", "batch.sequences=32"]
    sets += ["checkpoint.interval=off"]
    plan = json.loads(on_device.teson("plan", TINY, "--json", sets=sets))
    assert (plan["recompute"], plan["activations_from"]) == ("selective", "dry_run"), plan
    run = case.train(sets=[*sets, f"train.memory_budget={plan['peak_bytes_per_rank'] - 1}"])
    assert 'recompute = "full"' in (run.folder / "config.toml").read_text(), run.text()
    print(f"planned {plan['peak_bytes_per_rank']}, with recompute {run.summary()['memory_peaks']}")


@pytest.mark.slow
def test_hooks_have_estimated_activations(case):
    text = on_device.teson("plan", TINY, sets=model("mostly_frozen", "hooks"))
    assert f"{PARAMETERS:,} parameters ({BLOCK:,} trained)" in text, text
    assert "estimate, not from a dry run" in text, text


def write_base_model(case):
    needs_transformers()
    (case.folder / "config.json").write_text(json.dumps(LLAMA_3_8B))


@pytest.mark.soak
def test_llama_3_8b_with_lora_is_planned_from_its_configuration_alone(case):
    write_base_model(case)
    job = case.folder / "job.toml"
    job.write_text(f"""
        model.python = "{PYTHON}"
        train.init_from = "{case.folder}"
        train.compute = "bf16"
        lora = {{rank = 16, target_modules = ["q_proj"]}}
        data.corpus = "builtin:tiny"
        batch = {{lanes = 8, sequences = 1, sequence_length = 2048}}
        cluster = {{replicas = 1, shards = 8, share = "weights"}}
    """)
    plan = on_device.plan(job)
    assert plan["frozen_parameters"] == 8_030_261_248, plan
    assert plan["parameters"] - plan["frozen_parameters"] == 32 * 2 * 16 * 4096, plan
    assert abs(plan["held_by"]["weights"] / (2 * 8.03e9 / 8) - 1) < 0.01, plan
    assert plan["fits"] and plan["activations_from"] == "dry_run", plan


@pytest.mark.soak
def test_llama_3_8b_is_fused_whether_built_in_or_exported(case):
    write_base_model(case)
    exported = case.folder / "job.toml"
    exported.write_text(f"""
        model = {{python = "{PYTHON}", module = "teson.hf:causal_lm"}}
        train = {{init_from = "{case.folder}", compute = "bf16", device = "cuda"}}
        data.corpus = "builtin:tiny"
    """)
    sets = ["batch.lanes=8", "batch.sequences=2", "batch.sequence_length=8192"]
    sets += ["train.recompute=selective", "train.memory_budget=96e9", *on_device.mesh(1, 8)]
    for job in (SOURCE / "configs" / "llama3_8b.toml", exported):
        plan = on_device.plan(job, sets)
        launches, traffic = plan["launches_per_pass"], plan["pointwise_bytes_per_pass"]
        print(f"{job.name}: {launches} launches, {traffic / 1e9:.0f} GB")
        # The embedding and the loss count against the 32 blocks.
        assert launches <= 32 * 50 and traffic <= 400e9, plan


@pytest.mark.soak
def test_eager_hooks_do_not_block_behind_a_stalled_all_gather(case):
    sets = [*model("Residual", "hooks"), *on_device.mesh(1, 2)]
    run = on_device.train(case, sets, faults=["garbage:all_gather:1:1"], controls={"allow_sync": 1})
    assert "hang: " not in "".join(path.read_text() for path in run.folder.glob("logs/*"))
    on_device.sha_of(run, failures=1)
