"""How a user's module wants to be called, from its signature and any transformers model in it."""

from __future__ import annotations

import inspect
import re
import sys
from typing import Any

import torch

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_MASKED_LAYER_TYPES = {"full_attention", "sliding_attention"}


class Forward:
    """The signature of a module's `forward`, seen through wrappers that only pass `*args` on."""

    def __init__(self, module: torch.nn.Module) -> None:
        while True:
            parameters = inspect.signature(module.forward).parameters.values()
            self.positional = [each.name for each in parameters if each.kind in _POSITIONAL]
            children = list(module.children())
            if self.positional or len(children) != 1:
                break
            module = children[0]
        self.names = {each.name for each in parameters}
        self.takes_any_keyword = any(each.kind == each.VAR_KEYWORD for each in parameters)
        self.takes_any_positional = any(each.kind == each.VAR_POSITIONAL for each in parameters)


def transformers_models(module: torch.nn.Module) -> list[Any]:
    """Returns every PreTrainedModel in `module`, the outermost first."""
    # A module that holds one has imported this, and others should not pay for the import.
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is None:
        return []
    return [part for part in module.modules() if isinstance(part, modeling.PreTrainedModel)]


def disable_cache(models: list[Any]) -> None:
    """Sets the config, as transformers' Trainer does: a wrapper may not take `use_cache`."""
    for model in models:
        if getattr(model.config, "use_cache", False):
            model.config.use_cache = False


def is_causal_lm(model: Any) -> bool:
    return bool(model.can_generate()) and not getattr(model.config, "is_encoder_decoder", False)


def takes_targets(forward: Forward, model: Any) -> bool:
    """Whether the second argument of a module around the transformers `model` is the targets."""
    if len(forward.positional) < 2:
        return forward.takes_any_positional and not forward.takes_any_keyword
    stock = next(
        vars(each)["forward"]
        for each in type(model).__mro__
        if "forward" in vars(each) and each.__module__.startswith(("transformers", "torch"))
    )
    inputs = {*inspect.signature(stock).parameters, "attention_mask", "position_ids"}
    return forward.positional[1] not in inputs - {"labels"}


def isolates_documents(module: torch.nn.Module, model: Any) -> bool:
    """Whether restarting `position_ids` keeps documents apart in the transformers `model`.

    That holds if attention is the only way from one token to another, and its mask is made from the
    positions. Weights may be absent, so this reads the structure. In doubt the answer is no.
    """
    adapter = getattr(module, "active_peft_config", None)
    if adapter is not None and adapter.is_prompt_learning:
        return False
    config = model.config.get_text_config()
    if getattr(model, "_is_stateful", False) or getattr(config, "alibi", False):
        return False
    if not set(getattr(config, "layer_types", None) or ()) <= _MASKED_LAYER_TYPES:
        return False
    decoder = model.get_decoder()
    if any(isinstance(part, torch.nn.Conv1d) for part in decoder.modules()):
        return False
    try:
        source = inspect.getsource(type(decoder).forward)
    except (OSError, TypeError):
        return False
    masks_by_position = re.search(
        r"(create_causal_mask|mask_function)\([^)]*position_ids=(text_)?position_ids"
        r"|mask_kwargs = \{[^}]*\"position_ids\": (text_)?position_ids",
        source,
    )
    # Packing is only detected without a padding mask.
    return bool(masks_by_position) and not re.search(r"\battention_mask = torch\.ones", source)


def router_loss_weight(model: Any) -> float:
    config = model.config.get_text_config()
    for owner in (model, config):
        for name in ("router_aux_loss_coef", "aux_loss_coef", "moe_loss_weight"):
            weight = getattr(owner, name, None)
            if weight is not None:
                return float(weight)
    raise ValueError(
        f"{type(model).__name__} returns an auxiliary loss, but its config has no "
        "router_aux_loss_coef; name a loss function in model.loss"
    )
