"""Finds the fused experts of transformers, and steps into that library's interface for them.

See docs/guides/parallelism.md. A call that nobody takes over runs the library's own code.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

import torch

from teson.common.problems import InputError

Forward = Callable[..., torch.Tensor]
# Takes a layer's tokens, sorted by expert, and the end of each expert's. Returns their outputs.
Compute = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

_TOP_K_NAMES = (
    "num_experts_per_tok",
    "num_experts_per_token",
    "top_k_experts",
    "moe_topk",
    "moe_k",
)
_GROUPED = ("auto", "grouped_mm")

# Who is told of each call's choice of experts, and who may compute it elsewhere. With any degree,
# the library must not choose its kernel by the number of tokens, as it does on GPUs.
current = SimpleNamespace(routing=None, dispatcher=None, has_degree=False)


def library() -> Any:
    return sys.modules.get("transformers.integrations.moe")


def is_layer(module: torch.nn.Module) -> bool:
    """Whether `use_experts_implementation` has made it."""
    return {"is_transposed", "has_bias", "config"} <= vars(module).keys() and hasattr(
        module, "_apply_gate"
    )


def layers_of(root: torch.nn.Module) -> dict[str, Any]:
    if library() is None:
        return {}
    return {name: module for name, module in root.named_modules() if is_layer(module)}


def weights_of(layer: Any) -> list[Any]:
    """The up and down projections, and then any biases. None for one that is parametrized."""
    names = ["gate_up_proj" if getattr(layer, "has_gate", True) else "up_proj", "down_proj"]
    names += [f"{name}_bias" for name in names if layer.has_bias]
    return [layer._parameters.get(name) for name in names]


def experts_per_token(layer: Any) -> int:
    """All of them, if the layer's configuration does not say."""
    found = (getattr(layer.config, name, None) for name in _TOP_K_NAMES)
    return min(next((k for k in found if isinstance(k, int) and k > 0), 1 << 30), layer.num_experts)


def take_degree(layers: dict[str, Any], degree: int, shards: int) -> None:
    """Raises InputError unless tokens can travel to these layers among `degree` ranks."""
    key = "cluster.expert_parallel"
    if not layers:
        raise InputError(
            f"{key} is set, but the model has none of transformers' fused experts, as Qwen3-MoE "
            "and Mixtral do; leave it out"
        )
    if "offs" not in list(inspect.signature(library()._grouped_linear).parameters)[:3]:
        raise InputError(f"{key} does not work with this version of transformers; install 5.27")
    for name, layer in layers.items():
        implementation = layer.config._experts_implementation
        weights = weights_of(layer)
        if implementation not in _GROUPED:
            raise InputError(
                f'{key} needs experts_implementation="grouped_mm", but {name} has '
                f'"{implementation}"; leave that argument out'
            )
        if any(each is None or each.dtype.itemsize < 2 for each in weights):
            raise InputError(
                f"{key} needs ordinary weights, but those of {name} are parametrized or quantized; "
                "leave it out"
            )
    counts = sorted({layer.num_experts for layer in layers.values()})
    if not _fits(layers.values(), degree):
        degrees = (1 << power for power in range(shards.bit_length()))
        fitting = ", ".join(str(each) for each in degrees if _fits(layers.values(), each))
        raise InputError(
            f"{key}: expected a divisor of the {' and '.join(map(str, counts))} experts of a "
            f"layer, found {degree}; these fit: {fitting}"
        )
    enter_library()
    current.has_degree = True


def _fits(layers: Iterable[Any], degree: int) -> bool:
    """An owner's part is whole words of eight bytes, in any dtype."""
    weights = (each for layer in layers for each in weights_of(layer))
    return degree == 1 or all(len(w) % degree == 0 == w.numel() % (4 * degree) for w in weights)


@functools.cache
def enter_library() -> None:
    """From now on `current` hears of every call of a layer."""
    moe = library()
    grouped_linear = library()._grouped_linear
    find = moe.ALL_EXPERTS_FUNCTIONS.get_interface

    def get_interface(implementation: str, default: Forward) -> Forward:
        forward: Forward = find(implementation, default)
        if torch.compiler.is_compiling():
            return forward
        return functools.partial(_call, forward, implementation in _GROUPED)

    @functools.wraps(grouped_linear)
    def linear(input: torch.Tensor, weight: Any, *others: Any, **keywords: Any) -> Any:
        if isinstance(weight, torch.Tensor):
            return grouped_linear(input, weight, *others, **keywords)
        return weight(input, others[0])

    moe.ALL_EXPERTS_FUNCTIONS.get_interface = get_interface
    moe._grouped_linear = linear


def _call(forward: Forward, is_grouped: bool, layer: Any, *arguments: Any, **keywords: Any) -> Any:
    """The arguments are the hidden states, each token's experts and their weights."""
    given = (*arguments, *keywords.values())
    if current.routing:
        current.routing.count(layer, next(x for x in given if not x.is_floating_point()))
    if not (is_grouped and current.has_degree):
        return forward(layer, *arguments, **keywords)
    compute = current.dispatcher and current.dispatcher.compute_for(layer)
    stand_in = layer if compute is None else _StandIn(layer, compute)
    return library().grouped_mm_experts_forward(stand_in, *arguments, **keywords)


class _StandIn:
    """A layer whose up projection is all of `compute`. So the library still sorts the tokens and
    weighs the results, with the bits that it gives without us."""

    has_gate = True
    has_bias = False

    def __init__(self, layer: Any, compute: Compute) -> None:
        self._layer = layer
        self.gate_up_proj = compute
        self.down_proj = self._apply_gate = lambda rows, *_: rows

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)


def apply_experts(
    layer: Any, weights: list[torch.Tensor], rows: torch.Tensor, counts: list[int], first: int
) -> torch.Tensor:
    """Applies some of a layer's experts, from the `first` on, to one lane's `rows` for them.

    `weights` are theirs alone, and `counts` has that lane's tokens for every expert of the layer.
    """
    own = torch.tensor(counts[first : first + len(weights[0])], device=rows.device)
    ends = own.cumsum(0, dtype=torch.int32)
    experts = torch.repeat_interleave(own, output_size=len(rows)) if layer.has_bias else None

    def project(values: torch.Tensor, number: int) -> torch.Tensor:
        bias = None if experts is None else weights[2 + number][experts]
        result: torch.Tensor = library()._grouped_linear(
            values, weights[number], ends, bias=bias, is_transposed=layer.is_transposed
        )
        return result

    activate = layer._apply_gate if layer.has_gate else layer.act_fn
    hidden = project(rows, 0)
    if rows.is_cuda:
        return project(activate(hidden), 1)
    # A CPU rounds the tail of a vector loop differently, so each row keeps its place among all.
    before = sum(counts[:first])
    after = sum(counts[first + len(own) :])
    padded = torch.nn.functional.pad(hidden, (0, 0, before, after))
    return project(activate(padded)[before : before + len(rows)], 1)
