"""Rewrites that make a graph valid in bf16 and on any device, although it is captured on a CPU."""

from __future__ import annotations

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from .program import Program, Unsupported, Value

aten = torch.ops.aten
_NORMS = {aten.layer_norm, aten.batch_norm, aten.group_norm, aten.instance_norm, aten.rms_norm}
_MATMULS = {
    *(aten.linear, aten.matmul, aten.mm, aten.bmm, aten.addmm, aten.baddbmm, aten.einsum),
    *(aten.conv1d, aten.conv2d, aten.conv3d, aten.scaled_dot_product_attention),
}


def _float_types(call: Value) -> set[torch.dtype]:
    operands = [x for key, x in call.args.items() if key != "attn_mask"]
    likes = (x.like for x in tree_leaves(operands) if isinstance(x, Value))
    return {like.dtype for like in likes if like is not None and like.is_floating_point()}


def _call_in(program: Program, call: Value, dtype: torch.dtype) -> Value:
    def cast(value: Value) -> Value:
        if value.like is None or not value.like.is_floating_point() or value.like.dtype == dtype:
            return value
        converted = program.call(aten.to.dtype, value, dtype)
        converted.like = value.like
        return converted

    result = program.add(Value(call.op, tree_map_only(Value, cast, call.args), call.like))
    return program.call(aten.to.dtype, result, call.like.dtype)


def norms_in_fp32(program: Program, call: Value) -> Value | None:
    """As autocast does. In bf16, CPUs and GPUs also save their statistics in different dtypes."""
    if call.op.overloadpacket not in _NORMS or torch.bfloat16 not in _float_types(call):
        return None
    return _call_in(program, call, torch.float32)


def matmuls_in_bf16(program: Program, call: Value) -> Value | None:
    """An fp32 buffer or constant makes activations fp32, which then meet bf16 weights."""
    if call.op.overloadpacket not in _MATMULS or len(dtypes := _float_types(call)) < 2:
        return None
    if dtypes != {torch.float32, torch.bfloat16}:
        raise Unsupported(f"{call.op.name()} mixes {' and '.join(sorted(map(str, dtypes)))}")
    return _call_in(program, call, torch.bfloat16)


def fixed_batch_norm(program: Program, call: Value) -> Value | None:
    """In eval mode, the kernels of CPUs and GPUs return statistics of different shapes."""
    if not call.is_a(aten.batch_norm.default) or call.args["training"]:
        return None
    args = call.args

    def by_channel(name: str) -> Value:
        wide = program.call(aten.to.dtype, args[name], torch.float32)
        return program.call(aten.reshape.default, wide, [-1] + [1] * (call.like.dim() - 2))

    variance = program.call(aten.add.Tensor, by_channel("running_var"), args["eps"])
    x = program.call(aten.sub.Tensor, args["input"], by_channel("running_mean"))
    x = program.call(aten.mul.Tensor, x, program.call(aten.rsqrt.default, variance))
    for name, op in (("weight", aten.mul.Tensor), ("bias", aten.add.Tensor)):
        if args[name] is not None:
            x = program.call(op, x, by_channel(name))
    return program.call(aten.to.dtype, x, call.like.dtype)
