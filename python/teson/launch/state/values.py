"""Serializes and hashes values, as data and never as code (docs/formats/checkpoint.md).

A value's *skeleton* is the value with a TensorSlot in the place of each tensor. A serialized value
is the skeleton's length, the skeleton in the format of actors' messages, and the tensors' elements.
Large tensors are thus copied straight from and to their own memory. A sharded state has one such
*part* for each worker, and each part ends with the tensors that its worker owns.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import ctypes
import dataclasses
import functools
import itertools
import math
import queue
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy
import torch

from teson.common.devices import host_chunks, start_fetch
from teson.common.encoding import codec, names
from teson.launch import ProcessRole, Refusal
from teson.launch.state.variables import ATOMS
from teson.launch.tensor.elements import SMALL_BYTES, dense, is_ordinary
from teson.launch.tensor.shard_group import Owner, ShardGroup, ranks_of
from teson.launch.tensor.sharded_tensor import ShardedTensor
from teson.program import hash_function

Digests = dict[str, int]  # by the name of what was digested
TensorNames = dict[torch.Tensor, str]  # tensors by identity, with their names for messages
Copies = dict[int, torch.Tensor]  # in host memory, by the id of their original
Numbers = dict[int, Any]  # the values of tensors with one element, by their ids
Read = Callable[[int, int, int, int], None]  # part, offset, address, size
MODEL_PARTS = torch.nn.Module, torch.Tensor
_KEPT_MAPPINGS = (collections.OrderedDict, collections.Counter, *codec.FROZEN_DICTS)
_LENGTH_BYTES = 8
_PINNED_BYTES_MAX = 1 << 20
_ALIKE_MIN = 4  # Fewer results are decoded faster one by one.
_ALIKE_BYTES_MAX = 1 << 16
SAMPLED_ABOVE = 1024  # entries of a container
_SAMPLE = 32
_STAMPED_ELEMENTS = 1 << 14


@names.stored_as("teson.launch.values:Slot")
@dataclasses.dataclass(frozen=True)
class TensorSlot:
    """A tensor in a skeleton."""

    offset: int | tuple[int, ...]  # one for each owner
    dtype: torch.dtype
    shape: tuple[int, ...]
    on_device: bool
    owner: Owner | None = None  # With an owner, `offset` counts from the end of the owner's part.


def _is_sequence(value: object) -> bool:
    is_named = isinstance(value, tuple) and hasattr(value, "_fields")
    return is_named or type(value) in (list, tuple, collections.deque)


def map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    """Returns a copy of nested containers, with `function` applied to each leaf but scalars.

    A mapping of a custom class, such as a model's output, becomes a dict."""
    cls = type(value)
    if cls in ATOMS:
        return value
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, Mapping):
        entries = {key: map_leaves(function, item) for key, item in value.items()}
        return cls(entries) if cls in _KEPT_MAPPINGS else entries
    if not _is_sequence(value):
        return copy.copy(value) if isinstance(value, ProcessRole) else function(value)
    items = [map_leaves(function, item) for item in value]
    if cls is collections.deque:
        return cls(items, value.maxlen)
    return cls(items) if cls in (list, tuple) else cls(*items)


def leaves_of(value: object) -> list[Any]:
    """Returns the leaves of nested containers, except Python's own scalars."""
    leaves: list[Any] = []
    map_leaves(leaves.append, value)
    return leaves


def tensor_bytes(value: object) -> int:
    """Returns the size of the tensors in nested containers, or of a module's parameters."""
    if isinstance(value, torch.Tensor):
        return value.numel() * value.element_size()
    if isinstance(value, torch.nn.Module):
        value = list(value.parameters())
    elif isinstance(value, dict):
        value = list(value.values())
    return sum(map(tensor_bytes, value)) if isinstance(value, (list, tuple)) else 0


def is_data(value: Any) -> bool:
    """Whether a value can be saved as a copy.

    A parameter cannot, since it belongs to a model. Neither can a dict whose keys are modules or
    tensors, since those keys are compared by identity."""
    if type(value) in ATOMS:
        return True
    try:
        if isinstance(value, Mapping):
            is_by_identity = any(isinstance(key, MODEL_PARTS) for key in value)
            return not is_by_identity and all(map(is_data, value.values()))
        if _is_sequence(value):
            return all(map(is_data, value))
    except RecursionError:  # It contains itself.
        return False
    kinds = torch.Tensor, numpy.ndarray, numpy.generic, set, ProcessRole
    return isinstance(value, kinds) and not isinstance(value, torch.nn.Parameter)


def as_data(value: object) -> Any:
    """Puts None in the place of all that is not data, such as a tracker's image."""
    return map_leaves(lambda leaf: leaf if is_data(leaf) else None, value)


def restore(target: Any, saved: Any) -> Any:
    """Returns the `saved` value, and reuses the containers of `target` where their types match."""
    if isinstance(target, ProcessRole):
        cls: Any = type(target)
        return cls(saved) if target.is_state and type(saved) is bool else target
    if isinstance(target, dict) and isinstance(saved, dict):
        for key in target.keys() - saved.keys():
            del target[key]
        for key, item in saved.items():
            has_key = key in target or isinstance(target, collections.defaultdict)
            target[key] = restore(target[key], item) if has_key else item
        if list(target) != list(saved):  # The order is state too, as in an LRU cache.
            for key in saved:
                target[key] = target.pop(key)
    elif isinstance(target, (list, collections.deque)) and type(saved) is type(target):
        if isinstance(saved, collections.deque) and getattr(target, "maxlen", 0) != saved.maxlen:
            target.__init__(target.copy(), saved.maxlen)  # type: ignore[misc]
        if len(target) == len(saved) == len(set(map(id, target))):
            saved = list(map(restore, target, saved))
        target.clear()
        target.extend(saved)
    elif type(target) is type(saved) is set:
        target.intersection_update(saved)
        target.update(saved)
    else:
        return saved
    return target


def restore_entries(entries: dict[str, Any], saved: dict[str, Any]) -> None:
    """Works like `update`, but fills containers in place, since the script may refer to them."""
    for key, value in saved.items():
        entries[key] = restore(entries.get(key), value)


def sampled(value: Any, turn: int | None, names: dict[int, str]) -> object:
    """Returns the part of a value that is compared between processes.

    Each long list and dict is cut to its length, its end, and a part that moves with `turn`, unless
    that is None. An address becomes its entry in `names`: some optimizers save `id(parameter)`."""
    cls = type(value)
    if cls is int:
        return names.get(value, value)
    is_sampled = turn is not None and cls in (list, dict, collections.deque)
    if is_sampled and (size := len(value)) > SAMPLED_ABOVE:
        if cls is list:
            stride = size // _SAMPLE
            return size, value[-_SAMPLE:], value[(turn or 0) % stride :: stride]
        entries = value.items() if cls is dict else value
        return size, list(itertools.islice(reversed(entries), _SAMPLE))
    if isinstance(value, dict):
        return {names.get(key, key): sampled(item, turn, names) for key, item in value.items()}
    return [sampled(item, turn, names) for item in value] if cls is list else value


def memory_of(value: Any) -> object:
    """Returns what a tensor has in common with its views, or the id of anything else."""
    if type(value) is ShardedTensor:
        return id(value.backing)
    return (is_ordinary(value) and value.untyped_storage().data_ptr()) or id(value)


def stamp(value: object) -> int:
    """Returns a quick digest for detecting changes. It samples large values, and is local."""

    def reduce(leaf: Any) -> Any:
        if isinstance(leaf, ShardedTensor):
            return leaf.backing.version
        if type(leaf) is set:
            return len(leaf)
        if type(leaf) is numpy.ndarray:
            return leaf.flat[:: leaf.size // _STAMPED_ELEMENTS | 1]
        if is_ordinary(leaf):
            is_flat = leaf.is_contiguous() or leaf.numel() <= _STAMPED_ELEMENTS
            stride = leaf.numel() // _STAMPED_ELEMENTS | 1
            return leaf.detach().flatten()[::stride] if is_flat else leaf.shape
        return leaf if isinstance(leaf, numpy.generic) else None

    try:
        return digest(map_leaves(reduce, sampled(value, 0, {})))
    except RecursionError:  # It contains itself.
        return 0


def start_copies(value: object) -> Callable[[], Copies]:
    """Works like `start_fetch`, for the small GPU tensors in nested containers.

    The result lacks the tensors that have been written to since."""

    def mark(tensor: torch.Tensor) -> object:
        return tensor.data_ptr(), tensor.is_inference() or tensor._version

    try:
        on_gpus = [x for x in leaves_of(value) if type(x) is torch.Tensor and x.is_cuda]
    except RecursionError:  # It contains itself.
        on_gpus = []
    small = [x for x in on_gpus if x.layout == torch.strided and x.nbytes <= _PINNED_BYTES_MAX]
    finish = start_fetch(list(map(dense, small)))
    marks = list(map(mark, small))
    return lambda: {id(x): new for x, new, old in zip(small, finish(), marks) if mark(x) == old}


def on_host(value: object) -> Any:
    """Returns `value` with small GPU tensors on the CPU."""
    finish = start_copies(value)  # It keeps the tensors alive, and so their ids unique.
    copies = finish()
    return map_leaves(lambda leaf: copies.get(id(leaf), leaf), value) if copies else value


class ValueWriter:
    """Serializes a value, whose tensors must not change meanwhile. Errors call it `subject`."""

    def __init__(
        self, value: object, subject: str, keeps_shards: bool = False, copies: Copies | None = None
    ) -> None:
        self._copies = copies or {}
        self._tensors: list[torch.Tensor] = []
        self._owned: list[torch.Tensor] = []
        self._ends: dict[int, int] | None = collections.Counter() if keeps_shards else None
        self.size = 0
        try:
            skeleton = codec.encode(map_leaves(self._take, value))
        except (TypeError, RecursionError) as error:
            reason = str(error).partition("the result")[2].partition("): ")[0]
            raise Refusal(
                f"{subject}{reason}{')' * ('(' in reason)} is not data, and so can be neither sent "
                "nor saved; use numbers, strings, tensors, arrays, and containers or dataclasses"
            ) from None
        self._head = len(skeleton).to_bytes(_LENGTH_BYTES, "little") + skeleton
        self.size += len(self._head) + sum(each.nbytes for each in self._owned)

    def _take(self, leaf: object) -> Any:
        """Puts a slot in the place of a tensor, whose elements will follow the skeleton."""
        if not isinstance(leaf, torch.Tensor):
            return leaf
        slot = TensorSlot(self.size, leaf.dtype, tuple(leaf.shape), leaf.device.type != "cpu")
        if isinstance(leaf, ShardedTensor) and leaf.is_local and self._ends is not None:
            owners = leaf.backing.owners
            local = leaf.local()
            self._owned += [] if local is None else [local]
            for owner in owners:
                self._ends[owner] -= leaf.nbytes // len(owners)
            offsets = tuple(self._ends[owner] for owner in owners)
            offset = offsets if len(owners) > 1 else offsets[0]
            return dataclasses.replace(slot, offset=offset, owner=leaf.backing.owner)
        self._tensors.append(self._copies.get(id(leaf), leaf))
        self.size += leaf.numel() * leaf.element_size()
        return slot

    def sharded_sizes(self) -> list[int]:
        """Returns the bytes of sharded tensors for each owner that has any."""
        return [-end for _, end in sorted((self._ends or {}).items())]

    def pieces(self) -> Iterator[torch.Tensor]:
        """Yields the serialized bytes as CPU tensors. Contiguous CPU tensors are not copied."""
        return (piece.cpu() for piece in self._pieces())

    def _pieces(self) -> Iterator[torch.Tensor]:
        yield torch.frombuffer(bytearray(self._head), dtype=torch.uint8)
        for tensor in (*self._tensors, *reversed(self._owned)):
            yield dense(tensor)

    def write(self, address: int) -> None:
        """Writes `size` bytes to that address in host memory."""
        for piece in self._pieces():
            for chunk in host_chunks(piece):
                ctypes.memmove(address, chunk.data_ptr(), chunk.nbytes)
                address += chunk.nbytes

    def to_bytes(self) -> bytes:
        buffer = ctypes.create_string_buffer(self.size)
        self.write(ctypes.addressof(buffer))
        return buffer.raw


class ValueReader:
    """Reads the skeleton at once and tensors on demand. Raises ValueError for damaged bytes."""

    def __init__(
        self, read: Read, sizes: list[int], device: torch.device, group: ShardGroup | None = None
    ) -> None:
        self._read = read
        self._sizes = sizes
        self._device = device
        self._group = group
        self.numbers: Numbers = {}  # of the loaded tensors
        # The value was saved with another number of shards, or degree of expert parallelism.
        self.has_other_owners = len(sizes) != (group.size if group else 1)
        self._part = group.rank if group and not self.has_other_owners else 0
        length = int.from_bytes(self._bytes(0, _LENGTH_BYTES), "little")
        self.skeleton = codec.decode(memoryview(self._bytes(_LENGTH_BYTES, length)))
        self._start = _LENGTH_BYTES + length

    def _check(self, part: int, offset: int, size: int) -> None:
        if min(offset, size) < 0 or offset + size > self._sizes[part]:
            raise ValueError(f"{size} bytes at {offset} lie outside a value of {self._sizes[part]}")

    def _bytes(self, offset: int, size: int) -> bytes:
        self._check(self._part, offset, size)
        buffer = ctypes.create_string_buffer(size)
        self._read(self._part, offset, ctypes.addressof(buffer), size)
        return buffer.raw

    def load(self, value: object, owner: Owner | None = None) -> Any:
        """Returns `value`, a subtree of the skeleton, with its slots replaced by tensors.

        If `has_other_owners` is set, the tensors are resharded to `owner`."""
        return map_leaves(
            lambda leaf: self._tensor(leaf, owner) if isinstance(leaf, TensorSlot) else leaf, value
        )

    def _tensor(self, slot: TensorSlot, wanted: Owner | None) -> torch.Tensor:
        """Reads a tensor. If the tensor is sharded, this worker reads only its own slice."""
        try:
            like = torch.empty(slot.shape, dtype=slot.dtype, device="meta")
            slices = self._slices(slot, like.nbytes)
        except (TypeError, RuntimeError, ZeroDivisionError) as error:
            raise ValueError(f"no tensor: {slot}") from error
        device = self._device if slot.on_device else torch.device("cpu")
        owner = slot.owner
        if self.has_other_owners and wanted is not None and (slot.shape or owner is not None):
            owner = wanted
        if self._group is None or owner is None:
            whole = self._values(slices, like, 0)
            tensor = _to_device(whole, device)
            if tensor is not whole and whole.numel() == 1:
                self.numbers[id(tensor)] = whole.item()
            return tensor
        owners = tuple(each % self._group.size for each in ranks_of(owner))
        count = len(owners)
        rows = (slot.shape or (1,))[0]
        if len(set(owners)) < count or rows % count or like.nbytes % (8 * count):
            owners = owners[:1]
        values = None
        if self._group.rank in owners:
            own = like if len(owners) == 1 else like.chunk(count)[0]
            values = self._values(slices, own, owners.index(self._group.rank) * own.nbytes).to(
                device
            )
        owner = owners if len(owners) > 1 else owners[0]
        return ShardedTensor.of(self._group, owner, like, device, values)

    def _slices(self, slot: TensorSlot, size: int) -> list[tuple[int, int, int]]:
        """Returns the part, offset and size of each slice of a tensor."""
        offsets = ranks_of(slot.offset)
        if slot.owner is None:
            return [(self._part, self._start + offsets[0], size)]
        parts = [range(len(self._sizes)).index(owner) for owner in ranks_of(slot.owner)]
        if len(parts) != len(offsets) or size % len(parts):
            raise ValueError(f"no tensor: {slot}")
        return [(p, self._sizes[p] + at, size // len(parts)) for p, at in zip(parts, offsets)]

    def _values(
        self, slices: list[tuple[int, int, int]], like: torch.Tensor, first: int
    ) -> torch.Tensor:
        """Reads a tensor shaped as `like`, starting at byte `first` of the whole saved tensor."""
        reads = []
        for index, (part, offset, size) in enumerate(slices):
            begin = max(first, index * size)
            end = min(first + like.nbytes, (index + 1) * size)
            if begin < end:
                self._check(part, offset, size)
                reads.append((part, offset + begin - index * size, begin - first, end - begin))
        tensor = torch.empty(like.shape, dtype=like.dtype, device="cpu")
        for part, offset, place, size in reads:
            self._read(part, offset, tensor.data_ptr() + place, size)
        return tensor


def _to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    # CUDA has read pageable memory when the call returns.
    is_queued = device.type == "cuda" and tensor.nbytes < SMALL_BYTES
    return tensor.to(device, non_blocking=is_queued)


def from_bytes(data: bytes, device: torch.device, numbers: Numbers | None = None) -> Any:
    """Reverses `ValueWriter.to_bytes`. Tensors that were not on the CPU go to `device`.

    `numbers` receives the values of such tensors, so that nobody need wait for the device."""
    start = ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value or 0

    def read(_: int, offset: int, address: int, size: int) -> None:
        ctypes.memmove(address, start + offset, size)

    unpacked = ValueReader(read, [len(data)], device)
    value = unpacked.load(unpacked.skeleton)
    if numbers is not None:
        numbers |= unpacked.numbers
    return value


def all_from_bytes(
    results: list[bytes], device: torch.device, numbers: Numbers | None = None
) -> list[Any]:
    """Works like `from_bytes` on each of a round's results, in a fraction of the time.

    Most results differ only in their numbers, and so are decoded together. The tensors at one place
    of these results go to the device as one array."""
    numbers = {} if numbers is None else numbers
    groups = collections.defaultdict(list)
    for index, each in enumerate(results):
        groups[len(each), each[:_LENGTH_BYTES]].append(index)
    values: dict[int, Any] = {}
    for (size, _), indices in groups.items():
        if len(indices) >= _ALIKE_MIN and size <= _ALIKE_BYTES_MAX:
            with contextlib.suppress(codec.NotAlike):
                alike = [results[index] for index in indices]
                values.update(zip(indices, _alike_from_bytes(alike, device, numbers)))
    return [
        values[index] if index in values else from_bytes(each, device, numbers)
        for index, each in enumerate(results)
    ]


def _alike_from_bytes(results: list[bytes], device: torch.device, numbers: Numbers) -> list[Any]:
    start = _LENGTH_BYTES + int.from_bytes(results[0][:_LENGTH_BYTES], "little")

    def tensors_of(slot: object) -> list[torch.Tensor]:
        if not isinstance(slot, TensorSlot) or not isinstance(slot.offset, int):
            raise codec.NotAlike
        begin = start + slot.offset
        end = begin + math.prod(slot.shape) * slot.dtype.itemsize
        if slot.owner is not None or not start <= begin < end <= len(results[0]):
            raise codec.NotAlike
        data = bytearray().join([each[begin:end] for each in results])
        array = torch.frombuffer(data, dtype=slot.dtype).view(len(results), *slot.shape)
        unbind_copy: Any = torch.unbind_copy  # Its type stub has the wrong result.
        # Views would share memory and a version counter.
        tensors = list(unbind_copy(_to_device(array, device) if slot.on_device else array))
        if slot.on_device and array.numel() == len(results):
            numbers.update(zip(map(id, tensors), array.flatten().tolist()))
        return tensors

    return codec.Columns([each[_LENGTH_BYTES:start] for each in results], tensors_of).decode()


def hash_text(text: str) -> int:
    return hash_bytes(text.encode(errors="replace"))


def hash_bytes(data: bytes) -> int:
    return int(hash_function("teson_hash")(data, len(data)))


def digest(value: object, tensors: list[torch.Tensor] | None = None) -> int:
    """Hashes a value, and only the class of what is not data. Tensors go to `tensors`, if given."""
    found: list[torch.Tensor] = []
    describe = functools.partial(_describe, None if tensors is None else found)
    try:
        text = repr(map_leaves(describe, value))
    except RecursionError:  # It contains itself, as a tree does whose nodes know their parents.
        return digest(type(value).__name__)
    if tensors is not None:
        tensors += found
    return hash_text(text)


def _describe(found: list[torch.Tensor] | None, leaf: object) -> Any:
    """Returns what `digest` hashes of a leaf. A recursive closure would keep `found` alive."""
    if isinstance(leaf, torch.Tensor) and found is not None:
        found.append(leaf)
        return leaf.shape
    if isinstance(leaf, torch.Tensor):
        elements = dense(leaf).cpu()
        return leaf.shape, hash_function("teson_hash")(elements.data_ptr(), elements.nbytes)
    if isinstance(leaf, numpy.ndarray) and not leaf.dtype.hasobject:
        needs_copy = type(leaf) is not numpy.ndarray or not leaf.flags.c_contiguous
        data = leaf.tobytes() if needs_copy else leaf.ctypes.data
        return leaf.shape, hash_function("teson_hash")(data, leaf.nbytes)
    if isinstance(leaf, (queue.Queue, queue.SimpleQueue)):
        return leaf.qsize()
    if hasattr(type(leaf), "_teson_identity"):  # a batch that has not been loaded
        return map_leaves(functools.partial(_describe, found), leaf._teson_identity())  # type: ignore[attr-defined]
    if dataclasses.is_dataclass(leaf) and hasattr(leaf, "__dict__"):
        if isinstance(leaf, type):
            return type(leaf).__name__
        return map_leaves(functools.partial(_describe, found), vars(leaf))
    return leaf if isinstance(leaf, (numpy.generic, range, slice)) else type(leaf).__name__


def change_marker(value: object, held: list[torch.Tensor]) -> object:
    """Returns a marker that compares unequal once `value` has changed.

    Tensors count by id and version, so only inference tensors, which have no version, are read.
    The tensors are appended to `held`, so that no new tensor can reuse their ids."""
    tensors: list[torch.Tensor] = []
    rest = digest(value, tensors)
    held += tensors
    return rest, [(id(x), digest(x) if x.is_inference() else x._version) for x in tensors]
