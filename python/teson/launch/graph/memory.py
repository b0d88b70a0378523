"""Saves tensors and arrays as views of *blocks* of memory, so that views stay views.

Arrays whose bytes overlap share a block. A block that lies in the memory of an original is loaded
into that memory, and so also stays a view of a weight, or of a global array.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch

from teson.common.devices import tensor_at
from teson.launch import StateDict
from teson.launch.state.values import digest

from .originals import Name, Original, Originals, Role, address_of, is_array

_ALIGNMENT = 64  # A loaded array keeps its address modulo this number.


class Span(NamedTuple):
    device: str
    begin: int
    end: int


class Geometry(NamedTuple):
    dtype: Any  # of torch or of NumPy
    shape: tuple[int, ...]
    strides: tuple[int, ...]  # in bytes


def geometry_of(array: Any) -> Geometry:
    if type(array) is numpy.ndarray:
        return Geometry(array.dtype, array.shape, array.strides)
    strides = tuple(stride * array.element_size() for stride in array.stride())
    return Geometry(array.dtype, tuple(array.shape), strides)


def bytes_of(array: Any) -> int:
    """Returns the size of the memory that a view spans, all of which is saved."""
    span = _span_of(array)
    return span.end - span.begin


def _span_of(array: Any) -> Span:
    device = "cpu" if type(array) is numpy.ndarray else str(array.device)
    dtype, shape, strides = geometry_of(array)
    if 0 in shape:
        return Span(device, 0, 0)
    reaches = [(size - 1) * stride for size, stride in zip(shape, strides)]
    begin = address_of(array) + sum(each for each in reaches if each < 0)
    return Span(device, begin, begin + sum(map(abs, reaches)) + dtype.itemsize)


def _whole_memory(original: Original | None) -> torch.Tensor | None:
    """Views all bytes of the allocation in which an original array has been made."""
    if not original or not original.address:
        return None
    array: Any = original.get()
    if not is_array(array) or address_of(array) != original.address:
        return None
    if isinstance(array, torch.Tensor):
        count = array.untyped_storage().nbytes() // array.element_size()
        return array.detach().as_strided((count,), (1,), 0).view(torch.uint8)
    while type(array.base) is numpy.ndarray:
        array = array.base
    if not (array.flags.forc and array.flags.writeable):
        return None
    return torch.from_numpy(array.ravel("K").view(numpy.uint8))


def _allocations(originals: Originals) -> list[tuple[Span, Name]]:
    """Returns the originals' allocations in their order, except for those within others."""
    found = []
    for original in originals.arrays():
        if (memory := _whole_memory(original)) is not None:
            found.append((_span_of(memory), original.name))
    outermost: list[tuple[Span, Name]] = []
    for span, name in sorted(found, key=lambda each: (*each[0][:2], -each[0].end)):
        if not outermost or not _contains(outermost[-1][0], span):
            outermost.append((span, name))
    return outermost


def _contains(outer: Span, inner: Span) -> bool:
    return outer.device == inner.device and outer.begin <= inner.begin < inner.end <= outer.end


def _merge(arrays: Sequence[Any]) -> list[Span]:
    """Returns the span of each array's block."""
    spans = list(map(_span_of, arrays))
    merged: list[Span] = []
    blocks = [0] * len(arrays)
    for index in sorted(range(len(arrays)), key=spans.__getitem__):
        span = spans[index]
        if merged and merged[-1].device == span.device and span.begin < merged[-1].end:
            merged[-1] = merged[-1]._replace(end=max(merged[-1].end, span.end))
        else:
            merged.append(span)
        blocks[index] = len(merged) - 1
    return [merged[block] for block in blocks]


def save(arrays: Sequence[Any], originals: Originals) -> StateDict:
    """Returns the blocks, and each array's block and offset."""
    spans = _merge(arrays)
    numbers = {span: number for number, span in enumerate(dict.fromkeys(spans))}
    allocations = _allocations(originals) if arrays else []
    starts = [span[:2] for span, _ in allocations]
    blocks = []
    for span in numbers:
        data = tensor_at(span.begin, span.end - span.begin, torch.uint8, torch.device(span.device))
        vars(data)["_teson_arrays"] = arrays  # They own the memory, and may be temporaries.
        home = None
        index = bisect.bisect(starts, span[:2]) - 1
        if index >= 0 and _contains(allocations[index][0], span):
            whole, name = allocations[index]
            home = name, span.begin - whole.begin, whole.end - whole.begin
        blocks.append((data, span.begin % _ALIGNMENT, home))

    places = [
        (numbers[span], address_of(array) - span.begin if span.end else 0)
        for array, span in zip(arrays, spans)
    ]
    # An original that still has the constructor's values is listed with their digest.
    listed = []
    for index, array in enumerate(arrays):
        if original := originals.of(array):
            is_unchanged = original.digest is not None and original.digest == digest(array)
            listed.append((index, original.name, original.digest if is_unchanged else None))
    return {"blocks": blocks, "places": places, "originals": listed}


class Memory:
    """The loaded blocks. `edited` names the arrays to which an edited constructor gives other
    values, and which no call has changed. With `applies_edits`, those keep the new values."""

    def __init__(self, saved: StateDict, originals: Originals, applies_edits: bool) -> None:
        self._places = saved["places"]
        self.edited: list[Name] = []
        spared = set()
        changed = set()
        for index, name, first_digest in saved["originals"]:
            original = originals.named(name)
            if first_digest is None:
                changed.add(self._places[index][0])
            if not original or original.role != Role.ARRAY:
                continue
            if first_digest is not None and original.digest not in (None, first_digest):
                self.edited.append(name)
                if applies_edits:
                    spared.add(self._places[index][0])
                    continue
            original.digest = first_digest
        spared -= changed
        self._blocks = [
            _place(data, misalignment, home, originals, keeps_values=number in spared)
            for number, (data, misalignment, home) in enumerate(saved["blocks"])
        ]

    def view(self, index: int, geometry: Geometry) -> Any:
        block, offset = self._places[index]
        memory = self._blocks[block]
        dtype, shape, strides = geometry
        if isinstance(dtype, numpy.dtype):
            if dtype.hasobject:
                raise ValueError("an array of objects has no memory to load")
            if 0 in shape:
                return numpy.empty(shape, dtype)
            return numpy.ndarray(shape, dtype, memory.numpy(), offset, strides)
        if 0 in shape:
            return torch.empty(shape, dtype=dtype, device=memory.device)
        first = memory[offset : offset + dtype.itemsize].view(dtype)
        return first.as_strided(shape, [stride // dtype.itemsize for stride in strides]).detach()


def _place(
    data: torch.Tensor,
    misalignment: int,
    home: tuple[Name, int, int] | None,
    originals: Originals,
    keeps_values: bool,
) -> torch.Tensor:
    """Returns the memory in which a block is to live."""
    whole = _whole_memory(originals.named(home[0])) if home else None
    if home and whole is not None and len(whole) == home[2]:
        memory = whole[home[1] : home[1] + len(data)]
        # An unchanged array may lie in a file that is mapped read-only.
        if not keeps_values and not torch.equal(memory, data.to(memory.device)):
            with torch.inference_mode(memory.is_inference()):
                memory.copy_(data)
        return memory
    if not misalignment:
        return data
    return data.new_empty(misalignment + len(data))[misalignment:].copy_(data)
