"""The model of configs/qwen3_30b_a3b.toml: Qwen3-30B-A3B's shape, with random weights."""

import torch
import transformers


def model() -> torch.nn.Module:
    config = transformers.AutoConfig.for_model(
        "qwen3_moe",
        vocab_size=151936,
        hidden_size=2048,
        num_hidden_layers=48,
        num_attention_heads=32,
        num_key_value_heads=4,
        head_dim=128,
        num_experts=128,
        num_experts_per_tok=8,
        moe_intermediate_size=768,
        norm_topk_prob=True,
        output_router_logits=True,  # which adds the auxiliary loss
    )
    built: torch.nn.Module = transformers.AutoModelForCausalLM.from_config(  # type: ignore[no-untyped-call]
        config, dtype=torch.bfloat16
    )
    return built
