"""The models that every side of bench_fsdp.py and its kin trains: transformers' own, unchanged."""

from __future__ import annotations

from transformers import LlamaConfig, LlamaForCausalLM, Qwen3MoeConfig, Qwen3MoeForCausalLM


def _llama(
    hidden: int, layers: int, feed_forward: int, vocabulary: int, is_tied: bool = False
) -> LlamaForCausalLM:
    heads = hidden // 64
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=vocabulary,
            hidden_size=hidden,
            intermediate_size=feed_forward,
            num_hidden_layers=layers,
            num_attention_heads=heads,
            num_key_value_heads=heads // 3,
            tie_word_embeddings=is_tied,
            use_cache=False,
        )
    )


def full() -> LlamaForCausalLM:
    """113 million parameters."""
    return _llama(hidden=768, layers=14, feed_forward=2048, vocabulary=16384)


def small() -> LlamaForCausalLM:
    """25 million parameters, for bench_ddp.py."""
    return _llama(hidden=384, layers=8, feed_forward=1024, vocabulary=16384)


def smollm() -> LlamaForCausalLM:
    """SmolLM2-135M's shape, for bench_launch.py."""
    return _llama(hidden=576, layers=30, feed_forward=1536, vocabulary=49152, is_tied=True)


def tiny() -> LlamaForCausalLM:
    """For trying the benchmark itself."""
    return _llama(hidden=192, layers=2, feed_forward=256, vocabulary=16384)


def experts() -> Qwen3MoeForCausalLM:
    """225 million parameters, for bench_experts.py. A token visits 2 of each layer's 32 experts."""
    return Qwen3MoeForCausalLM(
        Qwen3MoeConfig(
            vocab_size=16384,
            hidden_size=512,
            moe_intermediate_size=512,
            num_experts=32,
            num_experts_per_tok=2,
            num_hidden_layers=8,
            num_attention_heads=8,
            num_key_value_heads=4,
            use_cache=False,
        )
    )
