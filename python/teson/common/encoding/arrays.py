"""Converts tensors and NumPy arrays to and from raw memory.

torch and NumPy are imported only when needed, since actors must work without these libraries.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import math
import mmap
import re
from typing import Any, NamedTuple

# The runtime's limit is 64 GiB, including its own header.
MESSAGE_BYTES_MAX = (64 << 30) - 1024
# A message as messages.cpp takes it: either bytes and their size, or a list of memory blocks and
# the negated number of blocks.
Message = tuple[Any, int]

_HUGE_PAGE_BYTES = 2 << 20
NUMPY_DTYPE = re.compile(r"[<>|][biufcSUmM][1-9]\d*(\[\w+\])?")

# A view of the whole address space. Slicing this view is many times faster than asking ctypes for
# a view of each message.
MEMORY = memoryview((ctypes.c_char * (1 << 62)).from_address(0)).cast("B")

_madvise = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)(
    ("madvise", ctypes.CDLL(None))
)


class Block(NamedTuple):
    """Memory that stays valid as long as `owner` lives."""

    address: int
    size: int
    owner: object


def from_bytes(data: bytes) -> Block:
    return Block(ctypes.c_size_t.from_buffer(ctypes.c_char_p(data)).value, len(data), data)


def gather(pieces: list[Any]) -> Message:
    """Joins bytes and Blocks, without copying the Blocks."""
    with contextlib.suppress(TypeError):
        data = b"".join(pieces)
        return data, len(data)
    blocks: list[Block] = []
    for cls, run in itertools.groupby(pieces, type):
        alike = list(run)
        blocks += alike if cls is Block else [from_bytes(b"".join(alike))]
    if (size := sum(block.size for block in blocks)) > MESSAGE_BYTES_MAX:
        raise TypeError(f"{size:,} bytes are more than 64 GiB; use teson.rdma.RDMABuffer")
    words: Any = (ctypes.c_uint64 * (2 * len(blocks)))(*(n for block in blocks for n in block[:2]))
    words.blocks = blocks
    return words, -len(blocks)


def to_bytes(message: Any, size: int) -> bytes:
    """Copies a Message into one piece."""
    if size >= 0:
        return bytes(message)
    return b"".join(MEMORY[block.address : block.address + block.size] for block in message.blocks)


def is_dense(tensor: Any) -> bool:
    import torch

    return tensor.layout == torch.strided and not tensor.is_quantized and not tensor.is_nested


def from_tensor(tensor: Any) -> tuple[tuple[object, ...], Block]:
    """Returns the tensor's metadata, as `to_tensor` takes it, and the memory of its elements."""
    if tensor.device.type != "cpu":
        raise TypeError(f"it is on {tensor.device}; send tensor.cpu()")
    if not is_dense(tensor):
        raise TypeError("it is sparse, quantized or nested; send dense tensors")
    if tensor.numel() and not tensor.untyped_storage().nbytes():
        raise TypeError("its storage has been freed, as FSDP does; send a gathered copy")
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return (dense.dtype, tuple(dense.shape)), Block(dense.data_ptr(), dense.nbytes, dense)


def to_tensor(
    data: memoryview, dtype: Any, shape: tuple[int, ...], requires_grad: bool = False
) -> Any:
    import torch

    _check_size(data, dtype.itemsize, shape)
    tensor = torch.empty(shape, dtype=dtype, device="cpu", requires_grad=requires_grad)
    _fill(tensor.data_ptr(), data)
    return tensor


def to_torch_dtype(name: str) -> Any:
    import torch

    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype) or name.startswith("q"):
        raise ValueError(f"expected an unquantized torch dtype, found {name!r}")
    return dtype


def to_torch_size(*sizes: int) -> Any:
    import torch

    return torch.Size(sizes)


def from_array(array: Any) -> tuple[tuple[object, ...], Block]:
    import numpy

    dense = numpy.asarray(array, order="C")
    if not NUMPY_DTYPE.fullmatch(dense.dtype.str):
        raise TypeError(f"its dtype is {dense.dtype}; send arrays of numbers, strings or times")
    return (dense.dtype.str, dense.shape), Block(dense.ctypes.data, dense.nbytes, dense)


def to_array(data: memoryview, dtype: str, shape: tuple[int, ...]) -> Any:
    import numpy

    if not NUMPY_DTYPE.fullmatch(dtype):
        raise ValueError(f"expected a NumPy dtype without objects, found {dtype!r}")
    _check_size(data, numpy.dtype(dtype).itemsize, shape)
    array = numpy.empty(shape, dtype)
    _fill(array.ctypes.data, data)
    return array


def _check_size(data: memoryview, item_bytes: int, shape: tuple[int, ...]) -> None:
    is_shape = type(shape) is tuple and all(type(size) is int for size in shape)
    if not is_shape or math.prod(shape) * item_bytes != len(data):
        raise ValueError(f"{len(data)} bytes do not fit the shape {shape}")


def _fill(address: int, data: memoryview) -> None:
    # With small pages, the page faults of fresh memory cost more than the copy.
    if len(data) >= 2 * _HUGE_PAGE_BYTES:
        skipped = -address % _HUGE_PAGE_BYTES
        with contextlib.suppress(AttributeError):
            _madvise(address + skipped, len(data) - skipped, mmap.MADV_HUGEPAGE)
    if data:
        MEMORY[address : address + len(data)] = data
