"""Refuses base models that would fail late, or would train on something else than they should."""

from __future__ import annotations

import json
import pathlib
from typing import Any

from teson.common.problems import InputError
from teson.common.settings import Settings

from .libraries import need

_OWN_MODULE = "build it in a model.module of your own"


def check_fields(fields: dict[str, Any], name: str) -> None:
    transformers = need("transformers")
    kind = fields.get("model_type")
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING:
        remedy = "upgrade transformers"
        if fields.get("auto_map"):
            remedy = f"code from a model's repository is never run, so {_OWN_MODULE}"
        raise InputError(
            f"'{name}' has the model_type {kind!r}, which transformers "
            f"{transformers.__version__} does not know; {remedy}"
        )
    parts = [fields, fields.get("text_config") or {}]
    if any(part.get("quantization_config") for part in parts):
        raise InputError(
            f"'{name}' is quantized (quantization_config), and such weights cannot be trained; "
            "start from the unquantized model"
        )


def check_causal(config: Any, name: str, is_known: bool) -> None:
    """AutoModelForCausalLM also loads BERT, which would then see the token that it predicts."""
    transformers = need("transformers")
    text = config.get_text_config()
    has_masked_lm = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
    is_decoder = getattr(config, "is_decoder", False) or getattr(config, "causal", False)
    other_heads = [
        head
        for head in config.architectures or []
        if "For" in head and not head.endswith(("CausalLM", "ConditionalGeneration"))
    ]
    if config.is_encoder_decoder:
        found = "an encoder-decoder model"
    elif has_masked_lm and not is_decoder:
        found = "an encoder-only model"
    elif not is_known:
        found = "a model that no Auto class of transformers loads to generate text"
    elif (
        getattr(text, "is_causal", True) is False
        or getattr(text, "use_bidirectional_attention", None) in (True, "all")
        or getattr(text, "attn_type", None) == "bi"
    ):
        found = "a model with bidirectional attention"
    elif other_heads:
        found = f"a {other_heads[0]}"
    else:
        return
    raise InputError(
        f"'{name}' is {found} ({config.model_type}); name a causal language model, or {_OWN_MODULE}"
    )


def context_length(config: Any) -> int | None:
    text = config.get_text_config()
    length = getattr(text, "max_position_embeddings", None) or getattr(text, "max_seq_len", None)
    return length if isinstance(length, int) and length > 0 else None


def check_positions(config: Any, settings: Settings) -> None:
    """Rotary positions go on beyond the trained length; a table of positions ends."""
    limit, length = context_length(config), settings["batch.sequence_length"]
    if limit and length > limit and not getattr(config.get_text_config(), "rope_parameters", None):
        raise InputError(
            f"batch.sequence_length is {length}, but '{settings['train.init_from']}' has only "
            f"{limit} positions; set it to at most {limit}"
        )


def check_vocabulary(rows: int, settings: Settings) -> None:
    """Special tokens may lie beyond the embedding if no text gets them, as Gemma 3's for images."""
    run = pathlib.Path(settings["run_dir"])
    prepared = pathlib.Path(settings["data.prepared"] or run / "data")
    if not (prepared / "corpus.json").exists():
        return
    manifest = json.loads((prepared / "corpus.json").read_bytes())
    size = manifest["vocabulary"]
    if size <= rows:
        return
    used = [manifest.get(key) for key in ("end_of_text", "stop_tokens", "chat_template")]
    if (run / "tokenizer_settings.json").exists():
        tokenizer = json.loads((run / "tokenizer_settings.json").read_bytes()).get("tokenizer", {})
        used += [tokenizer.get("chat_template"), tokenizer.get("bos_token")]
    added = json.loads((prepared / "tokenizer.json").read_bytes()).get("added_tokens") or []
    unused = {t["id"] for t in added if t["special"] and t["content"] not in str(used)}
    if settings["data.parse_special_tokens"] or not unused.issuperset(range(rows, size)):
        raise InputError(
            f"the tokenizer has {size} tokens, but the embedding of "
            f"'{settings['train.init_from']}' has only {rows} rows; use the model's own tokenizer, "
            f"or set model.vocabulary = {size} to resize it"
        )
