"""Computes transformers' causal LM loss in chunks, with less memory and the same bits.

The original holds three fp32 copies of all logits: 6.3 GB for 4,096 tokens of Llama 3.
"""

from __future__ import annotations

import functools
import inspect
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional
from transformers.loss import loss_utils

from teson.launch.compat import CAUSAL_LOSS, Original

_CHUNK_ELEMENTS = 1 << 25
# A chunk has a multiple of this many rows, so that every row keeps its memory alignment. The order
# of the softmax kernel's additions depends on the alignment.
_ROW_MULTIPLE = 16
plain_types: set[type] = {Tensor}  # Logits of another class get the standard loss.


def adapt() -> None:
    """Patches the models' `loss_function`, unless the standard loss has unknown options.

    ForCausalLMLoss itself is not replaced, since Trainer checks for that very function to know that
    labels are shifted."""
    standard = loss_utils.ForCausalLMLoss
    parts = standard, loss_utils.fixed_cross_entropy
    options = {name for each in parts for name in inspect.signature(each).parameters}
    known = {"source", "target", *inspect.signature(_causal_loss).parameters}
    if options != known or not _is_defined_in(loss_utils, standard):
        return

    @functools.wraps(standard)
    def loss(logits: Tensor, *others: Any, **keywords: Any) -> Any:
        # Scripts, and libraries such as Liger, may replace the functions that the original calls.
        is_chunked = (
            _is_worth_chunks(logits)
            and _is_defined_in(loss_utils, loss_utils.fixed_cross_entropy)
            and _is_defined_in(functional, functional.cross_entropy)
        )
        function: Original = _causal_loss if is_chunked else standard
        return function(logits, *others, **keywords)

    path = "transformers.modeling_utils:PreTrainedModel.loss_function"
    original = CAUSAL_LOSS.original(path)
    choose = original.fget

    def loss_function(model: object) -> object:
        chosen = choose(model)
        return loss if chosen is standard else chosen

    CAUSAL_LOSS.replace(path, original.getter(loss_function))


def _is_defined_in(module: ModuleType, function: object) -> bool:
    return getattr(function, "__globals__", None) is vars(module)


def _is_worth_chunks(logits: Tensor) -> bool:
    if torch.compiler.is_compiling() or torch._C._are_functorch_transforms_active():
        return False
    is_plain = type(logits) in plain_types
    return is_plain and logits.itemsize == 2 and logits.numel() > 2 * _CHUNK_ELEMENTS


def _causal_loss(
    logits: Tensor,
    labels: Tensor,
    vocab_size: int,
    num_items_in_batch: Tensor | int | None = None,
    ignore_index: int = -100,
    shift_labels: Tensor | None = None,
    **kwargs: object,
) -> Tensor:
    if shift_labels is None:
        shift_labels = functional.pad(labels[..., 1:], (0, 1), value=ignore_index)
    targets = shift_labels.flatten().to(logits.device)
    rows = logits.reshape(-1, vocab_size)
    if len(rows) != len(targets):
        raise ValueError(f"the loss got logits for {len(rows)} tokens, but {len(targets)} labels")
    if rows.requires_grad:  # The script may change its logits in place before the backward pass.
        rows = rows.clone()
    by_token = _TokenLosses.apply(rows, targets, ignore_index)

    # With one class, nll_loss adds the same numbers in the same order as with all classes.
    classes = (targets == ignore_index).long()
    if num_items_in_batch is None:
        return functional.nll_loss(-by_token[:, None], classes, ignore_index=1)
    total = functional.nll_loss(-by_token[:, None], classes, ignore_index=1, reduction="sum")
    if isinstance(num_items_in_batch, Tensor):
        num_items_in_batch = num_items_in_batch.to(total.device)
    return total / num_items_in_batch


def _chunks(logits: Tensor) -> list[slice]:
    rows = _ROW_MULTIPLE * max(1, _CHUNK_ELEMENTS // (_ROW_MULTIPLE * logits.shape[1]))
    return [slice(first, first + rows) for first in range(0, len(logits), rows)]


def _widened_losses(logits: Tensor, targets: Tensor, ignored: int) -> Tensor:
    return functional.cross_entropy(logits.float(), targets, ignore_index=ignored, reduction="none")


class _TokenLosses(torch.autograd.Function):
    """Computes each token's cross-entropy. Both passes upcast one chunk of rows at a time."""

    @staticmethod
    def forward(context: Any, logits: Tensor, targets: Tensor, ignored: int) -> Tensor:
        context.save_for_backward(logits, targets)
        context.ignored = ignored
        parts = [_widened_losses(logits[rows], targets[rows], ignored) for rows in _chunks(logits)]
        return torch.cat(parts)

    @staticmethod
    def backward(context: Any, scales: Tensor) -> tuple[Tensor, None, None]:
        logits, targets = context.saved_tensors
        gradient = torch.empty_like(logits)
        for rows in _chunks(logits):
            # The script's own hooks, which may offload activations, must not see the chunks.
            with torch.enable_grad(), saved_tensors_hooks(Tensor.detach, Tensor.detach):
                chunk = logits[rows]
                losses = _widened_losses(chunk, targets[rows], context.ignored)
            gradient[rows] = torch.autograd.grad(
                losses, chunk, scales[rows], create_graph=torch.is_grad_enabled()
            )[0]
        return gradient, None, None
