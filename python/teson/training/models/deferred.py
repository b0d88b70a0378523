"""Deferred initialization: builds a module that is larger than this process's memory.

The constructor runs unchanged, on ordinary CPU tensors. Once it has filled `EAGER_BYTES`, operators
that write large tensors are recorded instead of run, so those tensors' pages are never touched.
Whatever reads such a tensor replays its history first. Tensors that map a safetensors file are
known by their place in it.

A small model thus gets exactly the weights of plain PyTorch. In a large one, each deferred random
operator gets a seed of its own from torch's generator.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from teson.common.mapped_file import FileRange, mapped_range, mapped_starts

EAGER_BYTES = 128 << 20
DEFERRED_BYTES_MIN = 256 << 10

_aten = torch.ops.aten
# These do not read what they overwrite.
_OVERWRITES = {_aten.normal_, _aten.uniform_, _aten.zero_, _aten.fill_, _aten.copy_}
# These read memory without an operator.
_RAW_READS = {"numpy", "tolist", "__array__", "__dlpack__", "__reduce_ex__", "__deepcopy__"}


@dataclass(frozen=True)
class _View:
    """A tensor as it was when an operator met it. Without a history it is the one being written."""

    history: _History | None
    dtype: torch.dtype
    geometry: tuple[int, torch.Size, tuple[int, ...]]

    @staticmethod
    def of(tensor: torch.Tensor, history: _History | None) -> _View:
        geometry = (int(tensor.storage_offset()), tensor.shape, tensor.stride())
        return _View(history, tensor.dtype, geometry)

    def over(self, memory: torch.UntypedStorage | None) -> torch.Tensor:
        storage: Any = memory if self.history is None else self.history.replay()
        return torch.empty(0, dtype=self.dtype).set_(storage, *self.geometry)


@dataclass(frozen=True)
class _Call:
    operator: Any
    arguments: tuple[Any, Any]
    seed: int | None
    result: _View | None  # of an operator that does not write in place

    def run(self, memory: torch.UntypedStorage) -> None:
        args, kwargs = tree_map_only(_View, lambda view: view.over(memory), self.arguments)
        state = torch.get_rng_state()
        if self.seed is not None:
            torch.default_generator.manual_seed(self.seed)
        result = self.operator(*args, **kwargs)
        torch.set_rng_state(state)
        if self.result is not None:
            self.result.over(memory).copy_(result)


@dataclass(frozen=True)
class _History:
    """How a storage gets its contents: from a file, if any, and then by these calls."""

    size: int
    file: FileRange | None = None
    calls: tuple[_Call, ...] = ()

    def replay(self) -> torch.UntypedStorage:
        empty = torch.empty(self.size, dtype=torch.uint8)
        memory = (empty if self.file is None else self.file.read(self.size)).untyped_storage()
        for call in self.calls:
            call.run(memory)
        return memory


def _is_large(tensor: object) -> bool:
    return (
        isinstance(tensor, torch.Tensor)
        and type(tensor) in (torch.Tensor, torch.nn.Parameter)
        and tensor.layout == torch.strided
        and tensor.untyped_storage().nbytes() >= DEFERRED_BYTES_MIN
    )


class InitialValues:
    """The contents of the parameters of a module from `build_deferred`."""

    def __init__(self) -> None:
        self._histories: Any = WeakIdKeyDictionary()
        self._older_mappings = mapped_starts()  # nobody has seen what was written to these

    def values(self, tensor: torch.Tensor) -> torch.Tensor:
        """Computes a deferred tensor anew at each call. Ask before `tensor.data` is replaced."""
        history = self._history(tensor)
        if history is None:
            return tensor.detach()
        with torch.no_grad():
            return _View.of(tensor, history).over(None)

    def file_range(self, tensor: torch.Tensor) -> tuple[FileRange, torch.dtype] | None:
        """Where a file has the tensor's elements in order, if at most their dtype was changed."""
        view = _View.of(tensor, self._history(tensor))
        while view.history is not None:
            offset, shape, strides = view.geometry
            if not torch.empty_strided(shape, strides, device="meta").is_contiguous():
                break
            if view.history.file is not None and not view.history.calls:
                return view.history.file.after(offset * view.dtype.itemsize), view.dtype
            call = view.history.calls[0] if len(view.history.calls) == 1 else None
            if call is None or call.operator is not _aten._to_copy.default or call.result is None:
                break
            source = call.arguments[0][0]
            # Only a conversion to fp32 is exact.
            is_exact = view.dtype == torch.float32 and call.result.geometry == view.geometry
            if not is_exact or not isinstance(source, _View):
                break
            view = source
        return None

    def _history(self, tensor: torch.Tensor) -> _History | None:
        if not _is_large(tensor) or tensor.device.type != "cpu":
            return None
        storage = tensor.untyped_storage()
        if storage not in self._histories:
            file = mapped_range(storage.data_ptr(), self._older_mappings)
            self._histories[storage] = _History(storage.nbytes(), file) if file else None
        history: _History | None = self._histories[storage]
        return history

    def _settle(self, storage: torch.UntypedStorage) -> None:
        """Gives a storage its contents for good."""
        history = self._histories.get(storage)
        if history is not None and (history.calls or history.file is None):
            with _disable_current_modes(), torch.no_grad():
                storage.copy_(history.replay())
        self._histories[storage] = None


class _Recorder(TorchDispatchMode):
    def __init__(self, initial: InitialValues) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._initial = initial
        self._eager_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func.is_view or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        written = [
            tensor
            for place, argument in enumerate(func._schema.arguments)
            if argument.alias_info is not None and argument.alias_info.is_write
            for tensor in tree_leaves(args[place : place + 1] or kwargs.get(argument.name, ()))
        ]
        deferred = [tensor for tensor in written if self._initial._history(tensor)]
        can_wait = kwargs.get("generator") is None and len(func._schema.returns) == 1
        if can_wait and len(written) == len(deferred) == 1 and "out" not in kwargs:
            return self._defer_write(func, args, kwargs, deferred[0])
        reads_deferred = any(self._initial._history(x) for x in tree_leaves((args, kwargs)))
        if can_wait and not written and (reads_deferred or self._eager_bytes >= EAGER_BYTES):
            if (result := self._defer_result(func, args, kwargs)) is not None:
                return result
        for tensor in deferred:
            self._initial._settle(tensor.untyped_storage())
        args, kwargs = tree_map_only(torch.Tensor, self._real, (args, kwargs))
        result = func(*args, **kwargs)
        if not written:
            made = [t for t in tree_leaves(result) if _is_large(t) and t.device.type == "cpu"]
            self._eager_bytes += sum(tensor.nbytes for tensor in made)
        return result

    def _real(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._initial.values(tensor) if self._initial._history(tensor) else tensor

    def _record(self, func: Any, args: Any, kwargs: Any, target: torch.Tensor, new: bool) -> _Call:
        def snapshot(tensor: torch.Tensor) -> object:
            history = self._initial._history(tensor)
            if history is None:
                return tensor.detach().clone()
            is_target = tensor.untyped_storage() is target.untyped_storage()
            return _View.of(tensor, None if is_target else history)

        is_random = torch.Tag.nondeterministic_seeded in func.tags
        return _Call(
            func,
            tree_map_only(torch.Tensor, snapshot, (args, kwargs)),
            int(torch.randint(2**32, (), device="cpu")) if is_random else None,
            _View.of(target, None) if new else None,
        )

    def _defer_write(self, func: Any, args: Any, kwargs: Any, target: torch.Tensor) -> torch.Tensor:
        storage = target.untyped_storage()
        before = self._initial._histories[storage]
        call = self._record(func, args, kwargs, target, new=False)
        uses = [x for x in tree_leaves(call.arguments) if isinstance(x, _View) and not x.history]
        is_whole = target.is_contiguous() and target.nbytes == before.size
        if func.overloadpacket in _OVERWRITES and is_whole and len(uses) == 1:
            before = _History(before.size)
        self._initial._histories[storage] = _History(
            before.size, before.file, (*before.calls, call)
        )
        return target

    def _defer_result(self, func: Any, args: Any, kwargs: Any) -> torch.Tensor | None:
        tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
        devices = [tensor.device for tensor in tensors] + [kwargs.get("device") or "cpu"]
        if any(torch.device(device).type != "cpu" for device in devices):
            return None
        if tensors and not any(_is_large(tensor) for tensor in tensors):
            return None
        meta_args, meta_kwargs = tree_map_only(torch.Tensor, lambda t: t.to("meta"), (args, kwargs))
        if any(argument.name == "device" for argument in func._schema.arguments):
            meta_kwargs["device"] = "meta"
        try:
            like = func(*meta_args, **meta_kwargs)
        except (RuntimeError, NotImplementedError, TypeError):  # its shape depends on values
            return None
        if not _is_large(like):
            return None
        result = torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device="cpu")
        is_empty = "empty" in func.__name__
        calls = () if is_empty else (self._record(func, args, kwargs, result, new=True),)
        storage = result.untyped_storage()
        self._initial._histories[storage] = _History(storage.nbytes(), None, calls)
        return result


class _RawReads(TorchFunctionMode):
    def __init__(self, initial: InitialValues) -> None:
        super().__init__()
        self._initial = initial

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _RAW_READS and args and _is_large(args[0]):
            self._initial._settle(args[0].untyped_storage())
        return func(*args, **(kwargs or {}))


@contextmanager
def _deferring(initial: InitialValues) -> Iterator[None]:
    # Modes hold for one thread, and transformers would load with several.
    with mock.patch.dict(os.environ, HF_DEACTIVATE_ASYNC_LOAD="1"):
        with _RawReads(initial), _Recorder(initial):
            yield


def build_deferred(build: Callable[[], torch.nn.Module]) -> tuple[torch.nn.Module, InitialValues]:
    """The module's parameters hold garbage; all its other tensors have their contents."""
    initial = InitialValues()
    with _deferring(initial):
        module = build()
    waiting = {id(p.untyped_storage()) for p in module.parameters() if _is_large(p)}
    # Garbage need not be settled, but a collection takes a third of a second.
    if not waiting.issuperset(map(id, initial._histories.keys())):
        gc.collect()
    for storage in list(initial._histories.keys()):
        if id(storage) not in waiting:
            initial._settle(storage)
    return module, initial
