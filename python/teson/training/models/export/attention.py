"""Recognizes causal attention behind the explicit masks that transformers builds under export.

A mask that depends on nothing but the batch's positions is computed for a few layouts of documents.
If it is always the causal one, perhaps with a sliding window, attention needs no T x T mask.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from .program import ATTENTION, Program, Source, Value

aten = torch.ops.aten


@dataclass(frozen=True)
class _Causal:
    packed: bool = False  # a query attends to its own document only
    window: int = 0


def _layouts(rows: int, width: int) -> Iterator[torch.Tensor]:
    """Positions in whole rows, in long documents, and in very short ones."""
    generator = torch.Generator().manual_seed(0)
    column = torch.arange(width).expand(rows, width)
    for chance in (0, 3 / width, 0.5):
        starts = torch.rand(rows, width, generator=generator) < chance
        yield column - (column * starts).cummax(1).values


def _allowed(mask: torch.Tensor) -> torch.Tensor | None:
    """Returns None for an additive mask that is more than a mask."""
    if mask.dtype == torch.bool:
        return mask
    allowed = mask == 0
    return allowed if bool((allowed | (mask <= torch.finfo(mask.dtype).min)).all()) else None


def _unrepeated(heads: Value) -> Value | None:
    """Undoes `repeat_kv`: unsqueeze, expand and reshape."""
    if not heads.is_a(aten.reshape.default) or not heads.operand.is_a(aten.expand.default):
        return None
    expanded = heads.operand
    if not expanded.operand.is_a(aten.unsqueeze.default):
        return None
    few: Value = expanded.operand.operand
    if expanded.operand.args["dim"] != 2 or few.like.dim() != 4 or expanded.like.dim() != 5:
        return None
    batch, groups, length, size = few.like.shape
    repeats = expanded.like.size(2)
    fits = expanded.like.shape == (batch, groups, repeats, length, size)
    return few if fits and heads.like.shape == (batch, groups * repeats, length, size) else None


class CausalAttention:
    """A rewrite like those of rewrites.py. `positions`: the calls that select a batch's."""

    def __init__(self, takes_dropout: bool) -> None:
        self._takes_dropout = takes_dropout
        self.positions: list[Value] = []
        self._known: dict[tuple[Value, int], _Causal | None] = {}

    def __call__(self, program: Program, call: Value) -> Value | None:
        if not call.is_a(aten.scaled_dot_product_attention.default):
            return None
        query, key, value = (call.args[name] for name in ("query", "key", "value"))
        if query.like.dim() != 4 or key.like.dim() != 4 or query.like.size(2) != key.like.size(2):
            return None
        mask, length = call.args.get("attn_mask"), query.like.size(2)
        if mask is None:
            causal = _Causal() if call.args.get("is_causal") else None
        elif call.args.get("is_causal") or program.is_written(mask):
            causal = None
        else:
            if (mask, length) not in self._known:
                self._known[mask, length] = self._recognize(program, mask, length)
            causal = self._known[mask, length]
        dropout = call.args.get("dropout_p") or 0
        if causal is None or (dropout and not (self._takes_dropout and 0 < dropout < 1)):
            return None
        few = _unrepeated(key), _unrepeated(value)
        if few[0] and few[1] and few[0].like.shape == few[1].like.shape:
            if program.can_repeat(key, value, key.operand, value.operand):
                key, value = few
        if key.like.shape != value.like.shape or key.like.size(0) != query.like.size(0):
            return None
        if causal.packed and query.like.size(0) != self.positions[0].like.size(0):
            return None
        args = {"query": query, "key": key, "value": value, "scale": call.args.get("scale")}
        if dropout:
            args["dropout_p"] = dropout
        result = program.add(Value(ATTENTION, {**args, **vars(causal)}, call.like))
        # The views that follow were traced with these strides.
        if not call.like.transpose(1, 2).is_contiguous():
            return program.call(aten.contiguous.default, result)
        turned = program.call(aten.transpose.int, result, 1, 2)
        return program.call(aten.transpose.int, program.call(aten.contiguous.default, turned), 1, 2)

    def _recognize(self, program: Program, mask: Value, length: int) -> _Causal | None:
        if mask.sources & ~Source.POSITIONS or mask.like.shape[-2:] != (length, length):
            return None
        packed = bool(mask.sources)
        rows, width = self.positions[0].like.shape if packed else (1, length + 1)
        if width != length + 1:
            return None
        window = None
        for positions in _layouts(rows, width):
            given = {selected: positions.clone() for selected in self.positions}
            allowed = _allowed(program.evaluate(mask, given))
            if allowed is None:
                return None
            window = window or int(allowed.reshape(-1, length)[length - 1].sum())
            query = torch.arange(length)
            first_key = query - positions[:, :length].clamp(max=window - 1)
            expected = (query <= query[:, None]) & (query >= first_key[:, None, :, None])
            if not window or not bool((allowed == expected).all()):
                return None
            if not packed:
                break
        return _Causal(packed, window if window and window < length else 0)
