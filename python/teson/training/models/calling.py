"""How a user's module wants to be called, from its signature and any transformers model in it."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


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
        self.defaults = {x.name: x.default for x in parameters if x.default is not x.empty}
        self.names = {each.name for each in parameters}
        self.takes_any_keyword = any(each.kind == each.VAR_KEYWORD for each in parameters)
        self.takes_any_positional = any(each.kind == each.VAR_POSITIONAL for each in parameters)

    @property
    def takes_pair(self) -> bool:
        """Whether a second argument may be the targets: it is required, or None by default."""
        if len(self.positional) < 2:
            return self.takes_any_positional
        return self.defaults.get(self.positional[1]) is None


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


def disable_rescaling(models: list[Any]) -> None:
    """In eval mode RWKV divides its weights in place, so that fp16 does not overflow."""
    for model in models:
        if getattr(model.config, "rescale_every", 0):
            model.config.rescale_every = 0


def is_causal_lm(model: Any) -> bool:
    return bool(model.can_generate()) and not getattr(model.config, "is_encoder_decoder", False)


def _stock_forward(model: Any) -> Any:
    return next(
        vars(each)["forward"]
        for each in type(model).__mro__
        if "forward" in vars(each) and each.__module__.startswith(("transformers", "torch"))
    )


def takes_targets(forward: Forward, model: Any) -> bool:
    """Whether the second argument of a module around the transformers `model` is the targets."""
    if len(forward.positional) < 2:
        return forward.takes_any_positional and not forward.takes_any_keyword
    inputs = {
        *inspect.signature(_stock_forward(model)).parameters,
        "attention_mask",
        "position_ids",
    }
    return forward.positional[1] not in inputs - {"labels"}


@contextmanager
def router_loss_over(model: Any, tokens: torch.Tensor) -> Iterator[None]:
    """Counts only the `tokens` that are true in a model's load-balancing loss.

    transformers takes them from `attention_mask`, but given that it ignores document boundaries.
    """
    file = sys.modules[_stock_forward(model).__module__]
    function = getattr(file, "load_balancing_loss_func", None)
    if function is None or "attention_mask" not in inspect.signature(function).parameters:
        yield
        return

    def masked(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(function).bind(*args, **kwargs).arguments
        return function(**{**given, "attention_mask": tokens})

    with mock.patch.object(file, "load_balancing_loss_func", masked):
        yield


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
