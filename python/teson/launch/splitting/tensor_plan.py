"""Tensor parallelism with split tokens between the layers (Korthikanti et al., "Reducing Activation
Recomputation in Large Transformer Models", 2022).

A *sublayer*, such as attention or an MLP, gathers the tokens, and computes with this rank's pieces
of its matrices. Its last linear layer sums the ranks' results, and leaves each rank its own tokens.
The model's `tp_plan` says how the matrices are cut.
"""

from __future__ import annotations

import fnmatch
import functools
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from teson.common.transfers import tree_sum
from teson.launch.tensor.pieces import Cut
from teson.launch.tensor.plain_weights import linear_on_piece
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import group
from .split_tensor import TOKENS

# A style has the dimension of the weight that it cuts, and the LoRA matrix that is cut alike.
_STYLES = {"colwise": (0, "lora_B"), "rowwise": (1, "lora_A")}
_UNCUT = "replicated_with_grad_allreduce"


class Sublayer(NamedTuple):
    module: nn.Module
    linears: dict[nn.Module, int]  # the dimension in which each one's weight is cut
    outputs: list[nn.Module]  # the modules whose results are partial sums


class UnusablePlan(Exception):
    """Its text says why the model's `tp_plan` cannot be followed."""


@functools.cache
def _style_of(name: str, plan: tuple[tuple[str, str], ...]) -> str:
    name = name.replace("._orig_mod", "")  # torch.compile adds this to the names within a module.
    return next((style for pattern, style in plan if fnmatch.fnmatchcase(name, pattern)), _UNCUT)


def sublayers_of(model: Any, blocks: list[nn.Module]) -> list[Sublayer]:
    """Returns the blocks' children that the plan cuts by columns and then by rows.

    Any other child, such as a mixture of experts, computes its own tokens with whole weights."""
    plan = tuple((model.tp_plan or {}).items())
    names = {module: name for name, module in model.named_modules()}
    found = []
    for child in (each for block in blocks for each in block.children()):
        styles = {each: _style_of(names[each], plan) for each in child.children()}
        styles = {each: style for each, style in styles.items() if style != _UNCUT}
        if set(styles.values()) == _STYLES.keys():
            linears = {
                layer: _STYLES[style][0]
                for module, style in styles.items()
                for layer in _linears_of(names[module], module, *_STYLES[style])
            }
            outputs = [module for module, style in styles.items() if style == "rowwise"]
            found.append(Sublayer(child, linears, outputs))
    if not found:
        raise UnusablePlan("its plan cuts no layer by columns and then by rows")
    return found


def _linears_of(name: str, module: nn.Module, dim: int, adapter: str) -> list[nn.Module]:
    """Returns the layers to cut for a planned module, which may have LoRA's adapters."""
    base = getattr(module, "base_layer", module)
    adapters = (x for side in ("lora_A", "lora_B") for x in getattr(module, side, {}).values())
    known = {*base.parameters(), *(each.weight for each in adapters)}
    if getattr(module, "lora_variant", None) or not known >= set(module.parameters()):
        raise UnusablePlan(f"{name} has another adapter than plain LoRA")
    layers = [base, *getattr(module, adapter, {}).values()]
    for layer in layers:
        if type(layer) is not nn.Linear or type(weight := layer.weight) is not ShardedTensor:
            raise UnusablePlan(f"{name} is a {type(layer).__name__}, and not a plain Linear")
        if not weight.is_contiguous() or weight.nbytes != weight.backing.size:
            raise UnusablePlan(f"the weight of {name} is a view")
        if weight.size(dim) % (2 * group.current.size):  # Two bf16 numbers travel as one float.
            raise UnusablePlan(f"twice the degree does not divide the features of {name}")
    return layers


def run_linear(layer: Any, values: Tensor, dim: int) -> Tensor:
    """Computes some output features, or with `dim` 1 this rank's term of the output."""
    ranks = group.current
    bias = layer.bias
    if bias is not None:  # A sum must have the bias once.
        bias = bias.chunk(ranks.size)[ranks.rank] if dim == 0 else bias * (ranks.rank == 0)
    if type(layer.weight) is not ShardedTensor:  # A check runs on copies.
        return nn.functional.linear(values, layer.weight.chunk(ranks.size, dim)[ranks.rank], bias)
    return linear_on_piece(values, layer.weight, bias, Cut(len(layer.weight), dim, ranks.size))


class _AllGather(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, own: Tensor, length: int) -> Tensor:
        return group.current.all_gather(own, length)

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return summed_own_tokens(gradient), None


class _ReduceScatter(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, term: Tensor) -> Tensor:
        ranks = group.current
        context.length = term.size(TOKENS)
        parts = torch.split(term, ranks.sizes(context.length), TOKENS)
        terms = [term.new_empty(parts[ranks.rank].shape) for _ in parts]
        ranks.all_to_all([(parts, terms)])
        return tree_sum(terms).to(term.dtype)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return all_tokens(gradient, context.length)


def all_tokens(own: Tensor, length: int) -> Tensor:
    """Gathers the tokens for code that computes something else on each rank."""
    if own.ndim != 3 or own.size(TOKENS) != group.current.sizes(length)[group.current.rank]:
        raise ValueError("a sublayer takes other tokens than its block")
    return _AllGather.apply(own, length)  # type: ignore[no-any-return]


def summed_own_tokens(term: Tensor) -> Tensor:
    """Adds the ranks' terms in fp32 and in a fixed order, and returns this rank's tokens."""
    return _ReduceScatter.apply(term)  # type: ignore[no-any-return]
