"""Computes transformers' causal LM loss on each rank's own logits."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from transformers.loss import loss_utils

from teson.launch.compat import Original

from . import group
from .split_tensor import TOKENS, is_split, joined, own_tokens


def is_standard(function: Any) -> bool:
    """Whether a model's `loss_function` is a sum over tokens, divided by their number."""
    if getattr(loss_utils.fixed_cross_entropy, "__globals__", None) is not vars(loss_utils):
        return False
    if getattr(function, "__globals__", {}).get("__name__", "").startswith("teson."):
        function = function.__wrapped__  # It computes the same in chunks.
    is_original = getattr(function, "__globals__", None) is vars(loss_utils)
    return is_original and function is loss_utils.ForCausalLMLoss


@torch.compiler.disable  # type: ignore[untyped-decorator]
def split_loss(
    standard: Original,
    logits: Tensor,
    labels: Tensor,
    vocab_size: int,
    num_items_in_batch: Tensor | int | None = None,
    ignore_index: int = -100,
    shift_labels: Tensor | None = None,
    **keywords: object,
) -> Any:
    """Takes the place of the `standard` loss, so that no rank needs all logits."""

    def loss(logits: Tensor, count: object, targets: Tensor | None) -> Any:
        return standard(logits, labels, vocab_size, count, ignore_index, targets, **keywords)

    if not is_split(logits):
        return loss(logits, num_items_in_batch, shift_labels)
    targets = shift_labels
    if targets is None:
        targets = torch.nn.functional.pad(labels[..., 1:], (0, 1), value=ignore_index)
    ranks = group.current
    ranks.expect_equal(targets, "labels")
    is_counted = targets != ignore_index
    is_invalid = is_counted & ((targets < 0) | (targets >= vocab_size))
    if targets.shape != logits.shape[:2] or is_invalid.any():  # All ranks must raise any error.
        return loss(logits, num_items_in_batch, shift_labels)
    count = is_counted.sum() if num_items_in_batch is None else num_items_in_batch
    own = loss(own_tokens(logits), count, ranks.own_part(targets, TOKENS).contiguous())
    return joined(own.view(1, 1), ranks.size).sum().view(own.shape)
