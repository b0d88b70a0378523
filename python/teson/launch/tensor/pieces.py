"""A *piece* is the part of a sharded matrix that one rank of a tensor-parallel group computes with.

The matrix stays whole on its owners, which cut it on request, and add up its pieces' gradients.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from .layouts import map_tensors

_aten = torch.ops.aten


class Cut(NamedTuple):
    """Divides a row-major matrix into equal pieces. Rank r has piece r modulo their number."""

    rows: int
    dim: int
    pieces: int

    def of_slice(self, values: Tensor, index: int, slices: int, piece: int) -> Tensor:
        """Returns a view of what a piece has of `values`, the flat slice `index` of the matrix.

        A piece consists of its views in all slices, one after another. A view may be empty."""
        rows = self.rows // slices
        matrix = values.view(rows, -1)
        if self.dim == 1:
            return matrix.chunk(self.pieces, 1)[piece]
        size = self.rows // self.pieces
        begin, end = (max(each * size - index * rows, 0) for each in (piece, piece + 1))
        return matrix[begin:end]

    def sizes(self, total: int, slices: int, piece: int) -> list[int]:
        """Returns the sizes of a piece's views, in the unit in which the matrix has `total`."""
        if self.dim == 1:
            return [total // slices // self.pieces] * slices
        begin, end = (each * total // self.pieces for each in (piece, piece + 1))
        bounds = [min(max(index * total // slices, begin), end) for index in range(slices + 1)]
        return [last - first for first, last in zip(bounds, bounds[1:])]


class PieceGradient(Tensor):
    """A matrix's gradient that is zero outside this rank's piece, and holds only that piece."""

    held: Tensor  # the piece, or all of the gradient once `cut` is None
    cut: Cut | None
    piece: int

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def of(held: Tensor, cut: Cut, piece: int) -> PieceGradient:
        shape = list(held.shape)
        shape[cut.dim] *= cut.pieces
        gradient: PieceGradient = Tensor._make_wrapper_subclass(
            PieceGradient, shape, dtype=held.dtype, device=held.device
        )
        gradient.held = held
        gradient.cut = cut
        gradient.piece = piece
        return gradient

    def whole(self) -> Tensor:
        if self.cut:
            self.held = padded(self.held, self.cut, self.piece)
            self.cut = None
        return self.held

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        first = args[0]
        # Autograd applies these operators to a gradient on its way to `.grad`.
        is_accumulating = func.overloadpacket in (_aten.add, _aten.add_, _aten.detach, _aten.clone)
        if is_accumulating or func is _aten._to_copy.default:
            if all(type(each) is cls and each.cut and each.cut == first.cut for each in args):
                held = func(*(each.held for each in args), **kwargs or {})
                is_in_place = func.overloadpacket is _aten.add_
                return first if is_in_place else cls.of(held, first.cut, first.piece)

        def whole(tensor: Tensor) -> Tensor:
            return tensor.whole() if isinstance(tensor, cls) else tensor

        return func(*map_tensors(whole, args), **map_tensors(whole, kwargs or {}))


def padded(held: Tensor, cut: Cut, piece: int) -> Tensor:
    """Returns the whole matrix. It is -0.0 outside the piece, which changes no bit of a sum."""
    whole = held.new_full((cut.rows, held.numel() * cut.pieces // cut.rows), -0.0)
    own = whole.chunk(cut.pieces, cut.dim)[piece]
    own.copy_(held.view(own.shape))
    return whole
