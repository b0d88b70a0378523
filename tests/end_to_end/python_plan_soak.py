"""`teson plan` for a Hugging Face model at full size."""

import json
import subprocess

import on_device
from harness import SOURCE, Skip, main
from python_test import PYTHON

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


def write_base_model(case):
    if subprocess.run([PYTHON, "-c", "import peft"], capture_output=True, check=False).returncode:
        raise Skip("no transformers and peft (tools/setup --test-tools)")
    (case.folder / "config.json").write_text(json.dumps(LLAMA_3_8B))


def llama_3_8b_with_lora_is_planned_from_its_configuration_alone(case):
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


def llama_3_8b_is_fused_whether_built_in_or_exported(case):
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


if __name__ == "__main__":
    main(
        llama_3_8b_with_lora_is_planned_from_its_configuration_alone,
        llama_3_8b_is_fused_whether_built_in_or_exported,
    )
