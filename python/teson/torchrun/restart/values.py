"""Hashes, stores and puts back the values of the script's variables."""

from __future__ import annotations

import collections
import contextlib
import enum
import io
import numbers
import pickle
import time
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

from teson.common.encoding import codec
from teson.torchrun import sampling
from teson.torchrun.restart import census
from teson.torchrun.restart.variables import MISSING, Path, has_own_class

CONTAINERS = list, dict, set, collections.deque, bytearray
_BYTES_MAX = 64 << 20  # A larger value is only compared.
_STAMPED_ELEMENTS = 1 << 20
# The objects of other libraries belong to the process, as a progress bar or a writer does.
_DATA_LIBRARIES = {"numpy", "pandas", "random", "datetime", "pathlib", "array"}
_CLOCKS = {clock: clock() for clock in (time.time, time.time_ns, time.monotonic, time.monotonic_ns)}


class Value(NamedTuple):
    digest: int
    data: bytes | None  # None if the value can only be compared
    devices: list[str]  # of its tensors; they are no part of the digest


def is_scalar(value: object) -> bool:
    return issubclass(type(value), numbers.Number | str | enum.Enum | None)


def clock_of(value: Any) -> str:
    """Names the clock that has shown this value since the process began, or returns ""."""
    if type(value).__name__ == "datetime":
        return "datetime"
    clocks = _CLOCKS.items() if type(value) in (int, float) else ()
    return next((now.__name__ for now, began in clocks if began - 1 <= value <= now()), "")


class Packer:
    """Packs the values of one moment. An object that has a name of its own becomes that name."""

    def __init__(self, names: dict[int, Path]) -> None:
        self.names = names
        self.weights = census.addresses_of_weights()

    def pack(self, value: Any, path: Path, is_stamp: bool = False) -> Value | None:
        """Returns None for what belongs to the process or to a module, or contains such a thing.

        A *stamp* only shows a change within this process, and spares the reading of large tensors.
        """
        import torch

        cls = type(value)
        kinds = *CONTAINERS, tuple, frozenset, bytes, torch.Tensor, torch.Generator, torch.nn.Module
        is_data = issubclass(cls, kinds) or cls.__module__.partition(".")[0] in _DATA_LIBRARIES
        if not (is_data or is_scalar(value) or value is MISSING or has_own_class(value)):
            return None
        if issubclass(cls, torch.Tensor) and value.grad_fn and value.ndim:  # an activation
            return None
        for has_cycles in (False, True):
            pickler = _Pickler(self, path, is_stamp)
            pickler.fast = not has_cycles  # Equal values then get equal bytes.
            with contextlib.suppress(Exception):
                pickler.dump(value)
                return Value(pickler.sink.digest, pickler.sink.kept(), pickler.devices)
        return None


class _Sink:
    def __init__(self, room: int) -> None:
        self.digest = 0
        self.room = room  # negative once the bytes are of no use
        self._pieces: list[bytes] = []

    def write(self, piece: Any) -> None:
        view = pickle.PickleBuffer(piece).raw()
        self.digest = zlib.crc32(view, self.digest)
        self.room -= len(view)
        if self.room >= 0:
            self._pieces.append(bytes(view))

    def kept(self) -> bytes | None:
        return b"".join(self._pieces) if self.room >= 0 else None


class _Pickler(pickle.Pickler):
    def __init__(self, packer: Packer, path: Path, is_stamp: bool) -> None:
        self.sink = _Sink(room=0 if is_stamp else _BYTES_MAX)
        self.devices: list[str] = []
        self._packer = packer
        self._path = path
        self._is_stamp = is_stamp
        super().__init__(self.sink, pickle.HIGHEST_PROTOCOL)

    def persistent_id(self, value: Any) -> Path | None:
        name = self._packer.names.get(id(value))
        return None if name == self._path else name

    def reducer_override(self, value: Any) -> Any:
        import torch
        from torch.utils.data import DataLoader, Dataset

        if isinstance(value, torch.Tensor):
            return self._reduce_tensor(value)
        if isinstance(value, torch.nn.Module) and census.is_copy(value):
            return self._only_compared("a copy of a model")
        if isinstance(value, torch.nn.Module | torch.optim.Optimizer | DataLoader | Dataset):
            raise TypeError
        if type(value).__module__ == "numpy" and _is_mapped(value):
            raise TypeError
        name = getattr(value, "__qualname__", "")
        if isinstance(value, type) and "<locals>" in name:
            return self._only_compared(name)
        if "<lambda>" in getattr(getattr(value, "default_factory", None), "__name__", ""):
            is_outermost = self._packer.names.get(id(value)) == self._path
            return (dict, (dict(value),)) if is_outermost else self._only_compared(dict(value))
        return NotImplemented

    def _reduce_tensor(self, tensor: Any) -> Any:
        local = next(sampling.local_shards([tensor]), tensor)
        is_trained = tensor.requires_grad and tensor.is_leaf
        if is_trained or local.untyped_storage().data_ptr() in self._packer.weights:
            raise TypeError
        if self._is_stamp and local.numel() > _STAMPED_ELEMENTS and not local.is_inference():
            return str, (f"{local._version} {sampling.digest(sampling.sample([local]))}",)
        data = codec.encode(local.detach().cpu())
        self.devices.append(str(local.device))
        return (_tensor, (data,)) if local is tensor else self._only_compared(data)

    def _only_compared(self, what: object) -> Any:
        self.sink.room = -1
        return str, (what,)


def _is_mapped(array: Any) -> bool:
    """Whether the array's memory is a file's."""
    while hasattr(array, "base"):
        array = array.base
    return type(array).__name__ == "mmap"


def _tensor(data: bytes) -> Any:
    return codec.decode(memoryview(data))


def unpack(value: Value, find: Callable[[Path], object]) -> Any:
    """`find` returns the object that has a name."""
    devices = iter(value.devices)

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, name: Path) -> object:
            return find(name)

        def find_class(self, module: str, name: str) -> Any:
            found = super().find_class(module, name)
            return (lambda data: _tensor(data).to(next(devices))) if found is _tensor else found

    return Unpickler(io.BytesIO(value.data or b"")).load()


def fill(present: Any, saved: Any, is_same_object: bool) -> Any:
    """Returns the variable's new value: `present` changed in place, or else `saved`.

    The script may have other names for a container, or for an object that it has never replaced."""
    if not isinstance(present, type(saved)) or present is saved:
        return saved
    if isinstance(present, CONTAINERS):
        present.clear()
        (present.update if isinstance(present, dict | set) else present.extend)(saved)
    elif not is_same_object:
        return saved
    elif hasattr(present, "bit_generator"):
        present.bit_generator.state = saved.bit_generator.state
    elif hasattr(present, "set_state") and hasattr(present, "initial_seed"):
        present.set_state(saved.get_state())
    elif not hasattr(type(present), "dtype") and hasattr(present, "__setstate__"):
        present.__setstate__(saved.__getstate__())
    elif getattr(present, "shape", None) == getattr(saved, "shape", 0):
        present[...] = saved
    else:
        return saved
    return present
