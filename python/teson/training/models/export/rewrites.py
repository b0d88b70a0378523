"""Rewrites common patterns of Python models into forms that the compiler has fast kernels for.

Each function is shown a call before it is added to the program, and may return its replacement.
"""

from __future__ import annotations

import math
from typing import Any

import torch

from .precision import fixed_batch_norm, matmuls_in_bf16, norms_in_fp32
from .program import Program, Value

aten = torch.ops.aten
_MEAN, _SUM = 1, 2  # at::Reduction


def _is_last(dimension: Any, of: Value) -> bool:
    return dimension in (-1, of.like.dim() - 1)


def mean_square(program: Program, call: Value) -> Value | None:
    """RMSNorm's `x.pow(2).mean(-1, keepdim=True)`, with a backward pass that fuses."""
    if not call.is_a(aten.mean.dim) or not call.args.get("keepdim") or call.args.get("dtype"):
        return None
    square, dimensions = call.operand, list(call.args["dim"] or ())
    if not square.is_a(aten.pow.Tensor_Scalar) or square.args["exponent"] != 2:
        return None
    x = square.operand
    if len(dimensions) != 1 or not _is_last(dimensions[0], square):
        return None
    if square.like.dtype != torch.float32 or not program.can_repeat(square):
        return None
    length = program.call(aten.linalg_vector_norm.default, x, 2, [-1], True)
    squared = program.call(aten.pow.Tensor_Scalar, length, 2)
    return program.call(aten.div.Scalar, squared, square.like.size(-1))


def _half_of(part: Value) -> tuple[Value, int] | None:
    """For `x[..., :n / 2]` or `x[..., n / 2:]`, returns x and which half it is."""
    if not part.is_a(aten.slice.Tensor) or part.args.get("step", 1) != 1:
        return None
    x = part.operand
    if not _is_last(part.args.get("dim", 0), part) or 2 * part.like.size(-1) != x.like.size(-1):
        return None
    start = part.args.get("start") or 0
    return (x, start != 0) if start in (0, part.like.size(-1)) else None


def rotary(program: Program, call: Value) -> Value | None:
    """`cat(-x[h:], x[:h]) * sin` becomes `roll(x, h) * cat(-sin[:h], sin[h:])`."""
    if not call.is_a(aten.mul.Tensor) or not call.operand.is_a(aten.cat.default):
        return None
    cat, sine = call.operand, call.args["other"]
    parts = cat.args["tensors"]
    if len(parts) != 2 or not parts[0].is_a(aten.neg.default) or not isinstance(sine, Value):
        return None
    low = _half_of(parts[1])
    if low is None or low[1] or _half_of(parts[0].operand) != (low[0], True):
        return None
    x, half = low[0], parts[1].like.size(-1)
    if not _is_last(cat.args.get("dim", 0), cat) or sine.like.shape[-1:] != (2 * half,):
        return None
    if not program.can_repeat(cat, *parts, parts[0].operand):
        return None
    negated = program.call(aten.neg.default, program.call(aten.slice.Tensor, sine, -1, 0, half))
    halves = [negated, program.call(aten.slice.Tensor, sine, -1, half)]
    # A roll's result is contiguous, so it is done where x is: with tokens before heads.
    turned = x.like.dim() == 4 and x.like.transpose(1, 2).is_contiguous()
    rolled = program.call(aten.transpose.int, x, 1, 2) if turned else x
    rolled = program.call(aten.roll.default, rolled, [half], [-1])
    rolled = program.call(aten.transpose.int, rolled, 1, 2) if turned else rolled
    return program.call(aten.mul.Tensor, rolled, program.call(aten.cat.default, halves, -1))


def _before(value: Any, op: Any, number: float) -> Any:
    """The x of `op(x, number)`, or None."""
    if not isinstance(value, Value) or not value.is_a(op) or value.args.get("alpha", 1) != 1:
        return None
    given = value.args.get("other", value.args.get("exponent"))
    return value.operand if isinstance(given, (int, float)) and given == number else None


def tanh_gelu(program: Program, call: Value) -> Value | None:
    """GPT-2's `0.5 * x * (1 + tanh(sqrt(2 / pi) * (x + 0.044715 * x**3)))` is one operator."""
    mul, add = aten.mul.Tensor, aten.add.Tensor
    x: Any = _before(call.operand, mul, 0.5) if call.is_a(mul) else None
    tanh = x and _before(call.args["other"], add, 1)
    if not tanh or not tanh.is_a(aten.tanh.default) or not x.like.is_floating_point():
        return None
    inner = _before(tanh.operand, mul, math.sqrt(2 / math.pi))
    if not inner or not inner.is_a(add) or inner.operand is not x or "alpha" in inner.args:
        return None
    cube = _before(inner.args["other"], mul, 0.044715)
    parts = [*call.needs, tanh, *tanh.needs, inner, inner.args["other"], cube]
    if _before(cube, aten.pow.Tensor_Scalar, 3) is not x or not program.can_repeat(*parts):
        return None
    return program.call(aten.gelu.default, x, approximate="tanh")


def scaled_projection(program: Program, call: Value) -> Value | None:
    """`linear(x, W) * scale` scales x instead if that is much narrower, as in LoRA or a head."""
    if not call.is_a(aten.mul.Tensor) or not isinstance(call.args["other"], (int, float)):
        return None
    linear = call.operand
    if not linear.is_a(aten.linear.default) or linear.args.get("bias") is not None:
        return None
    x, weight = linear.args["input"], linear.args["weight"]
    widens = weight.like.dim() == 2 and 8 * weight.like.size(1) <= weight.like.size(0)
    if not widens or not x.like.is_floating_point() or not program.can_repeat(linear):
        return None
    scaled = program.call(aten.mul.Tensor, x, call.args["other"])
    scaled.like = x.like
    return program.call(aten.linear.default, scaled, weight)


def cross_entropy(program: Program, call: Value) -> Value | None:
    """A mean becomes a sum over a count: that can be chunked, and is 0 without targets.

    Like autocast, this computes in fp32.
    """
    if not call.is_a(aten.cross_entropy_loss.default) or call.args.get("weight") is not None:
        return None
    logits, target = call.operand, call.args["target"]
    reduction = call.args.get("reduction", _MEAN)
    if reduction not in (_MEAN, _SUM) or target.like.is_floating_point():
        return None
    if logits.like.dtype == torch.bfloat16:
        logits = program.call(aten.to.dtype, logits, torch.float32)
    total = program.call(call.op, **{**call.args, "self": logits, "reduction": _SUM})
    if reduction == _SUM:
        return total
    counted = program.call(aten.ne.Scalar, target, call.args.get("ignore_index", -100))
    count = program.call(aten.clamp_min.default, program.call(aten.sum.default, counted), 1)
    return program.call(aten.div.Tensor, total, count)


def experts(program: Program, call: Value) -> Value | None:
    """The mixture-of-experts layers of transformers call a Python operator where they trace."""
    if str(call.op) != "transformers.grouped_mm_fallback.default":
        return None
    return program.call(aten._grouped_mm.default, *call.args.values())


def expert_counts(program: Program, call: Value) -> Value | None:
    """Traced on a CPU, they count tokens by a float `histc`, which deterministic CUDA refuses."""
    if not call.is_a(aten.histc.default) or not call.operand.is_a(aten.to.dtype):
        return None
    converted, bins = call.operand, call.args.get("bins", 100)
    experts = converted.operand
    has_unit_bins = (call.args.get("min", 0), call.args.get("max", 0)) == (0, bins - 1) and bins > 1
    if not has_unit_bins or experts.like.is_floating_point() or not program.can_repeat(converted):
        return None
    column = program.call(aten.reshape.default, experts, [-1, 1])
    matches = program.call(aten.eq.Tensor, column, program.call(aten.arange.default, bins))
    return program.call(aten.sum.dim_IntList, matches, [0], dtype=call.like.dtype)


def additive_mask(program: Program, call: Value) -> Value | None:
    """nn.Transformer fills `zeros_like(mask)` in place. Of a constant mask, that is a constant too,
    and a graph cannot write to those."""
    if not call.is_a(aten.zeros_like.default) or call.operand.sources:
        return None
    if call.operand.like.dtype != torch.bool or not call.like.is_contiguous():
        return None
    return program.call(aten.zeros.default, list(call.like.shape), dtype=call.like.dtype)


REWRITES = (
    mean_square,
    rotary,
    tanh_gelu,
    scaled_projection,
    cross_entropy,
    experts,
    expert_counts,
    additive_mask,
    fixed_batch_norm,
    norms_in_fp32,
    matmuls_in_bf16,
)
