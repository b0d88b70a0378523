"""The elements in which two versions of a tensor differ. They are compared and set as bits."""

from __future__ import annotations

from typing import NamedTuple

import numpy
import torch

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_SKIP = 255  # This gap leads to no element.


class Delta(NamedTuple):
    """A changed element takes its own bytes, and about one more for its place."""

    gaps: torch.Tensor  # uint8: each changed element's distance from the one before
    values: torch.Tensor  # uint8: the bytes of the new elements


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(-1).view(_INTEGERS[tensor.element_size()])


def between(old: torch.Tensor, new: torch.Tensor) -> Delta | None:
    """Takes contiguous CPU tensors. Returns None unless a delta is less than half of the whole."""
    size = new.element_size()
    if (old.dtype, old.shape) != (new.dtype, new.shape) or size not in _INTEGERS:
        return None
    elements = _bits(new).numpy()
    differs = _bits(old).numpy() != elements
    if 2 * numpy.count_nonzero(differs) * (size + 1) >= new.nbytes:
        return None
    places = numpy.flatnonzero(differs)
    skips, rests = numpy.divmod(numpy.diff(places, prepend=0), _SKIP)
    gaps = numpy.full(len(places) + skips.sum(), _SKIP, numpy.uint8)
    gaps[numpy.cumsum(skips + 1) - 1] = rests
    return Delta(torch.from_numpy(gaps), torch.from_numpy(elements[places].view(numpy.uint8)))


def apply(delta: Delta, tensor: torch.Tensor) -> None:
    """Turns the old version into the new one, on any device."""
    if not len(delta.values):
        return
    gaps = delta.gaps.numpy()
    places = torch.from_numpy(numpy.cumsum(gaps, dtype=numpy.int64)[gaps != _SKIP])
    dense = tensor.detach().contiguous()
    bits = _bits(dense)
    bits[places.to(bits.device)] = delta.values.view(bits.dtype).to(bits.device)
    if not tensor.is_contiguous():
        tensor.detach().copy_(dense)
