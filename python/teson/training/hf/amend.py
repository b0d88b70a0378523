"""What a job may change in its base model: context length, RoPE settings and vocabulary."""

from __future__ import annotations

import contextlib
import json
import logging
from typing import Any
from unittest import mock

import torch

from teson.common.problems import InputError, abridged
from teson.common.settings import Settings

from .libraries import need

_KEYS = ("model.context", "model.rope_theta", "model.rope_scaling")
# These describe the architecture, whatever the scaling.
_KEPT = ("rope_theta", "partial_rotary_factor", "mrope_section", "mrope_interleaved")


def amend_rope(config: Any, settings: Settings) -> None:
    """Where layers have different settings, those with a sliding window keep theirs."""
    given = [key for key in _KEYS if settings.get(key) is not None]
    if not given:
        return
    text = config.get_text_config()
    parameters = getattr(text, "rope_parameters", None)
    if not parameters:
        raise InputError(f"{given[0]}: {config.model_type} has no RoPE; leave the key out")
    nested = {kind: x for kind, x in parameters.items() if isinstance(x, dict)}
    long_range = [x for kind, x in nested.items() if "sliding" not in kind] or nested.values()
    for each in long_range or [parameters]:
        if settings.get("model.rope_scaling"):
            kept = {key: each[key] for key in _KEPT if key in each}
            each.clear()
            each.update({**kept, **_parse_scaling(settings["model.rope_scaling"])})
        each["rope_theta"] = settings.get("model.rope_theta") or each["rope_theta"]
    # This takes the base model's context for the original one, so it comes before the new one.
    text.standardize_rope_params()
    text.max_position_embeddings = settings.get("model.context") or text.max_position_embeddings
    if settings.get("model.rope_scaling"):
        _validate(text)


def _parse_scaling(words: str) -> dict[str, Any]:
    if words == "none":
        return {"rope_type": "default"}
    scaling: dict[str, Any] = {"rope_type": "llama3"}
    for word in words.split():
        key, _, value = word.partition("=")
        key = "original_max_position_embeddings" if key == "original_context" else key
        scaling[key] = value
        with contextlib.suppress(ValueError):
            number = json.loads(value)
            scaling[key] = (
                float(number) if type(number) is int and "original" not in key else number
            )
    return scaling


def _validate(config: Any) -> None:
    """transformers only warns of unknown types and keys, and of bad values."""
    logger: logging.Logger = need("transformers.modeling_rope_utils").logger
    try:
        with mock.patch.object(logger, "warning", side_effect=_raise):
            config.validate_rope()
    except (KeyError, TypeError, ValueError) as error:
        raise InputError(
            f"model.rope_scaling: {abridged(error)}; give the rope_parameters of transformers, "
            'such as "rope_type=yarn factor=4", and a model.context that fits the factor'
        ) from None


def _raise(message: str) -> None:
    raise ValueError(message.partition(". Using")[0])


def grow_vocabulary(model: Any, settings: Settings) -> None:
    """New rows are the mean of the old ones. transformers adds a noise of 3e-5 standard deviations
    to that, for which each worker would compute the embedding's covariance."""
    tokens, rows = settings.get("model.vocabulary"), len(model.get_input_embeddings().weight)
    if tokens is None or tokens == rows:
        return
    if tokens < rows:
        raise InputError(
            f"model.vocabulary is {tokens}, but the embedding of '{settings['train.init_from']}' "
            f"has {rows} rows and can only grow; leave the key out"
        )
    model.resize_token_embeddings(tokens, mean_resizing=False)
    layers = (model.get_input_embeddings(), model.get_output_embeddings())
    with torch.no_grad():
        for tensor in {x for layer in layers if layer is not None for x in layer.parameters()}:
            if len(tensor) == tokens:
                tensor[rows:] = tensor[:rows].mean(0, dtype=torch.float32)
