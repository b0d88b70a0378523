"""Pickles messages with cloudpickle, but keeps large tensors and arrays outside the pickle.

Each large tensor or array is a block of raw memory. A message without blocks is a plain pickle.
Any other message has a zero byte, the number of blocks and the size of each block as little-endian
64-bit words, the blocks, and then the pickle.
"""

from __future__ import annotations

import importlib
import io
import os
import pickle
import struct
import sys
import types
import weakref
from typing import Any

import cloudpickle

from teson.common.encoding import arrays

PROTOCOL = 5
# Up to this size, copying elements into the pickle is faster than a block.
_INLINE_BYTES_MAX = 4096
# For each class that has travelled by value: whether this process defined it.
_is_own: weakref.WeakKeyDictionary[type, bool] = weakref.WeakKeyDictionary()


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Encodes one value at a time. Call `reset` before the next value."""

    def __init__(self) -> None:
        # The callbacks do not refer to `self`, since a cycle would keep large tensors alive.
        self._frames: list[bytes] = []
        blocks: dict[int, arrays.Block] = {}
        self._blocks = blocks
        file = types.SimpleNamespace(write=self._frames.append)
        super().__init__(file, PROTOCOL, lambda buffer: id(buffer) not in blocks)

    def encode(self, value: object) -> arrays.Message:
        self.dump(value)
        if not self._blocks and len(self._frames) == 1:
            return self._frames[0], len(self._frames[0])
        # An in-band buffer may be in Fortran order.
        frames = [
            each if type(each) is bytes else memoryview(each).tobytes("A") for each in self._frames
        ]
        sizes = [block.size for block in self._blocks.values()]
        head = struct.pack(f"<x{1 + len(sizes)}Q", len(sizes), *sizes)
        return arrays.gather([head, *self._blocks.values(), *map(arrays.from_bytes, frames)])

    def reset(self) -> None:
        self.memo: Any = {}  # clear_memo() would keep the table of the largest message.
        self.globals_ref.clear()
        self._frames.clear()
        self._blocks.clear()

    def reducer_override(self, value: Any) -> Any:
        cls: Any = type(value)
        # Another thread may be halfway through importing torch or NumPy. So a library's attributes
        # are read only if the value's type comes from that library.
        if cls.__module__ == "torch" and cls is sys.modules["torch"].Tensor:
            if arrays.is_dense(value) and not value.is_meta:
                arguments, block = arrays.from_tensor(value.cpu())
                return arrays.to_tensor, (_inline_if_small(block), *arguments)
        elif cls.__module__ == "numpy" and cls is sys.modules["numpy"].ndarray:
            if arrays.NUMPY_DTYPE.fullmatch(value.dtype.str):
                arguments, block = arrays.from_array(value)
                return arrays.to_array, (_inline_if_small(block), *arguments)
        elif value is os.environ:
            # After `from os import environ`, code means the environment of the process that it runs
            # in. A copy would also carry the sender's secrets.
            return getattr, (os, "environ")
        elif cls is arrays.Block:
            # A block arrives as a view of the message, which is valid only during unpickling.
            buffer = pickle.PickleBuffer(arrays.MEMORY[value.address : value.address + value.size])
            self._blocks[id(buffer)] = value._replace(owner=(value.owner, buffer))
            return memoryview, (buffer,)
        elif cls.__reduce__ is BaseException.__reduce__ and hasattr(cls.__init__, "__code__"):
            # pickle would call the exception's constructor with its message as the only argument.
            return _new_exception, (cls, value.args), vars(value)
        elif not callable(value):
            return NotImplemented
        reduced = super().reducer_override(value)
        if isinstance(value, type) and reduced is not NotImplemented and len(reduced) > 2:
            _is_own.setdefault(value, True)
            build, arguments, state, _, _, set_state = reduced
            return build, arguments, (set_state, state), None, None, _fill_class
        return reduced


def _inline_if_small(block: arrays.Block) -> arrays.Block | bytes:
    if block.size > _INLINE_BYTES_MAX:
        return block
    return bytes(arrays.MEMORY[block.address : block.address + block.size])


def _new_exception(cls: type[BaseException], args: tuple[object, ...]) -> BaseException:
    return cls.__new__(cls, *args)


def _fill_class(cls: type, contents: Any) -> None:
    """Fills a received class, unless this process defined it: copied methods have stale globals."""
    set_state, state = contents
    if not _is_own.setdefault(cls, False):
        set_state(cls, state)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        # Importing the top-level package waits for another thread that is importing it. Importing
        # a submodule would not wait.
        if module not in sys.modules:
            importlib.import_module(module.partition(".")[0])
        return super().find_class(module, name)


def load(data: memoryview) -> Any:
    """Returns a value that shares no memory with `data`."""
    start = 0
    blocks = []
    if data[0] == 0:
        (count,) = struct.unpack_from("<xQ", data)
        sizes = struct.Struct(f"<9x{count}Q")
        start = sizes.size
        for size in sizes.unpack_from(data):
            blocks.append(data[start : start + size])
            start += size
    return _Unpickler(io.BytesIO(data[start:]), buffers=blocks).load()
