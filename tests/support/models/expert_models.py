"""Tiny mixtures of experts from transformers, for `teson train` and for scripts.

`python expert_models.py NAME CHECKPOINTS DTYPE` is as for hook_models.py.
"""

import functools
import json
import pathlib
import sys

import hook_models
import torch
import transformers
from hook_models import WORDS

EXPERTS = 8
COMMON = {
    "vocab_size": WORDS,
    "hidden_size": 40,
    "intermediate_size": 56,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_experts_per_tok": 2,
    "pad_token_id": 0,
    "eos_token_id": None,
    "initializer_range": 0.1,
}
NARROW = {"moe_intermediate_size": 24, "head_dim": 16}
ROUTED = {"n_routed_experts": EXPERTS, "moe_intermediate_size": 24, "first_k_dense_replace": 0}
LATENT = {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8}
FAMILIES = {
    "qwen3_moe": {"num_experts": EXPERTS, **NARROW},
    "qwen3_5_moe_text": {
        "num_experts": EXPERTS,
        "shared_expert_intermediate_size": 24,
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 16,
        "linear_value_head_dim": 16,
        **NARROW,
    },
    "mixtral": {"num_local_experts": EXPERTS},
    "deepseek_v3": {**ROUTED, **LATENT, "v_head_dim": 8, "n_group": 1, "topk_group": 1},
    "glm4_moe": {**ROUTED, "head_dim": 16},
    "gpt_oss": {"num_local_experts": EXPERTS, "head_dim": 16},
}


def build(family, dtype=None, implementation=None, **changes):
    config = transformers.AutoConfig.for_model(family, **COMMON | FAMILIES[family] | changes)
    return transformers.AutoModelForCausalLM.from_config(
        config, dtype=dtype, experts_implementation=implementation
    )


def skewed():
    """Every token goes to expert 1, and none to the last four."""
    model = build("deepseek_v3")
    for layer in model.model.layers:
        layer.mlp.gate.e_score_correction_bias.copy_(torch.tensor([0, 9, 0, 0, -9, -9, -9, -9]))
    return model


def unbalanced():
    """Its routers prefer the first experts, by less than balancing can undo."""
    model = build("deepseek_v3")
    for layer in model.model.layers:
        layer.mlp.gate.e_score_correction_bias.copy_(torch.linspace(0.25, -0.25, EXPERTS))
    return model


def skipping():
    """Longer rows than those of the first microbatch skip the first block's experts."""
    model = build("mixtral")
    block = model.model.layers[0].mlp
    forward = block.forward
    block.forward = lambda x: x if x.size(1) > 5 else forward(x)
    return model


def penalized():
    model = build("mixtral")
    weight = model.model.layers[0].mlp.experts.down_proj
    model.lm_head.register_forward_hook(lambda _, __, logits: logits + weight.square().mean())
    return model


VARIANTS = {
    "in_bf16": functools.partial(build, "gpt_oss", torch.bfloat16),
    "with_aux_loss": functools.partial(build, "qwen3_moe", output_router_logits=True),
    "eager": functools.partial(build, "mixtral", implementation="eager"),
    "six_experts": functools.partial(build, "mixtral", num_local_experts=6),
    "deep": functools.partial(build, "mixtral", intermediate_size=4096, num_hidden_layers=24),
    # A slice of its experts is several blocks of the flat layout, but not a whole number.
    "wide": functools.partial(build, "mixtral", intermediate_size=1000),
}


def __getattr__(name):
    if name in FAMILIES:
        return functools.partial(build, name)
    if name not in VARIANTS:
        raise AttributeError(name)
    return VARIANTS[name]


if __name__ == "__main__":

    def reference():
        model = getattr(sys.modules[__name__], sys.argv[1])()
        model.set_experts_implementation("eager")
        return model

    hook_models.reference = reference
    checkpoints, autocasts = pathlib.Path(sys.argv[2]), sys.argv[3] == "bf16"
    print(json.dumps(hook_models.gradient_errors("reference", checkpoints, autocasts)))
