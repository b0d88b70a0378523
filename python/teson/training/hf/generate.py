"""Continues a prompt with transformers' `generate`, in fp32 on the CPU."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch

from teson.common.problems import InputError

from . import checks
from .libraries import need
from .trained import TrainedModel


class _Streamer:
    def __init__(self, on_token: Callable[[int], None]) -> None:
        self._on_token = on_token
        self._has_seen_prompt = False

    def put(self, tokens: torch.Tensor) -> None:
        if self._has_seen_prompt:
            self._on_token(int(tokens))
        self._has_seen_prompt = True

    def end(self) -> None:
        pass


def generate(
    trained: TrainedModel, options: Mapping[str, Any], on_token: Callable[[int], None]
) -> None:
    """Ends only after options["tokens"]: the caller knows the stop tokens."""
    trained.check_from_transformers()
    model = trained.module
    if not model.can_generate() or model.config.is_encoder_decoder:
        raise InputError(
            f"{type(model).__name__} is no causal language model, so it cannot generate"
        )
    for tensor in [*model.parameters(), *model.buffers()]:
        values = trained.values(tensor)
        tensor.data = values.float() if values.is_floating_point() else values
    model.eval()
    # As for the built-in model, the command's flags alone decide how to sample.
    model.generation_config = need("transformers").GenerationConfig()
    sampling = {key: options[key] for key in ("temperature", "top_p", "top_k")}
    sampling = {"do_sample": True, **sampling} if options["temperature"] > 0 else {}
    torch.manual_seed(options["seed"])

    tokens, left = torch.tensor([options["prompt"]]), options["tokens"]
    context = checks.context_length(model.config) or sys.maxsize
    if tokens.shape[1] > context:
        print(
            f"teson: the prompt has {tokens.shape[1]} tokens, and the model sees at most {context} "
            "at once: only the end of it counts",
            file=sys.stderr,
        )
    while left > 0:
        if tokens.shape[1] >= context:
            tokens = tokens[:, -(context * 3 // 4) :]
        count = min(left, context - tokens.shape[1])
        tokens = model.generate(
            tokens,
            attention_mask=torch.ones_like(tokens),
            max_new_tokens=count,
            use_cache=True,
            streamer=_Streamer(on_token),
            **sampling,
        )
        left -= count
