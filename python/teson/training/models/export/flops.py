"""Counts the FLOPs of a program's matmuls, convolutions and attention, for MFU and the plan."""

from __future__ import annotations

import math
from typing import Any

import torch

from .program import ATTENTION, Source, Value

aten = torch.ops.aten
# The two factors of each kind of matmul. The first has the inner dimension last.
_MATMULS = {
    aten.linear.default: ("input", "weight"),
    aten.matmul.default: ("self", "other"),
    aten.mm.default: ("self", "mat2"),
    aten.bmm.default: ("self", "mat2"),
    aten._grouped_mm.default: ("self", "mat2"),
    aten.addmm.default: ("mat1", "mat2"),
    aten.baddbmm.default: ("batch1", "batch2"),
}
_CONVOLUTIONS = (aten.conv1d, aten.conv2d, aten.conv3d)


def _forward(call: Value) -> tuple[float, list[Any]]:
    """Returns the FLOPs of a call, and the factors that each cost as much again if trained."""
    args = call.args
    if call.op in _MATMULS:
        factors = [args[name] for name in _MATMULS[call.op]]
        return 2 * call.like.numel() * factors[0].like.size(-1), factors
    if getattr(call.op, "overloadpacket", None) in _CONVOLUTIONS:
        kernel = math.prod(args["weight"].like.shape[1:])
        return 2 * call.like.numel() * kernel, [args["input"], args["weight"]]
    if call.op == ATTENTION or call.is_a(aten.scaled_dot_product_attention.default):
        share = 0.5 if call.op == ATTENTION or args.get("is_causal") else 1
        size = args["query"].like.numel() + call.like.numel()
        return 2 * share * size * args["key"].like.size(-2), [call, call]
    return 0, []


def count_flops(calls: list[Value]) -> tuple[float, float]:
    """Returns those of the forward pass, and of the backward pass."""
    forward = backward = 0.0
    for call in calls:
        flops, factors = _forward(call)
        forward += flops
        if call.grad:
            backward += flops * sum(Source.TRAINED in factor.sources for factor in factors)
    return forward, backward
