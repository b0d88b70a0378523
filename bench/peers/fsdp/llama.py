"""The model that every side of bench_fsdp.py trains: transformers' Llama, unchanged."""

from __future__ import annotations

from transformers import LlamaConfig, LlamaForCausalLM


def _llama(hidden: int, layers: int, feed_forward: int, vocabulary: int) -> LlamaForCausalLM:
    heads = hidden // 64
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=vocabulary,
            hidden_size=hidden,
            intermediate_size=feed_forward,
            num_hidden_layers=layers,
            num_attention_heads=heads,
            num_key_value_heads=heads // 3,
            tie_word_embeddings=False,
            use_cache=False,
        )
    )


def full() -> LlamaForCausalLM:
    """113 million parameters."""
    return _llama(hidden=768, layers=14, feed_forward=2048, vocabulary=16384)


def small() -> LlamaForCausalLM:
    """25 million parameters, for bench_ddp.py."""
    return _llama(hidden=384, layers=8, feed_forward=1024, vocabulary=16384)


def tiny() -> LlamaForCausalLM:
    """For trying the benchmark itself."""
    return _llama(hidden=192, layers=2, feed_forward=256, vocabulary=16384)
