"""Finds a forward pass that changes state which replicas and checkpoints would not agree on."""

from __future__ import annotations

import ctypes
import hashlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

import torch
from torch.utils._pytree import tree_leaves

from teson.common.mapped_file import bytes_of
from teson.common.problems import InputError

_SAMPLED_BYTES = 1024
_DATA: Any = torch.Tensor.data
_SET: Any = torch.Tensor.set_
_CLAMPS = ("clamp", "clip", "clamp_min", "clamp_max")


class StateChanged(InputError, RuntimeError):
    """The module cannot be trained, on either route."""


def changed_parameter(name: str) -> StateChanged:
    return StateChanged(
        f"the forward pass changes the parameter {name}, which only the optimizer may do: replicas "
        "and checkpoints would not get the change. Compute with a changed copy instead, or keep "
        "state such as an EMA teacher in buffers that model.averaged names "
        "(docs/guides/own_model.md)"
    )


def _is_plain(x: Any) -> bool:
    is_tensor = type(x) in (torch.Tensor, torch.nn.Parameter)
    return is_tensor and x.layout == torch.strided and not x.is_meta


def _storage_of(tensor: torch.Tensor) -> torch.UntypedStorage | None:
    return tensor.untyped_storage() if torch._C._has_storage(tensor) else None


class ParameterWatch:
    """Relies on version counters, so its cost depends neither on the sizes of the parameters nor on
    the number of operators, and the parameters need not be gathered.

    With `samples`, the first values of each are compared too: NumPy and others bypass the counters.
    """

    def __init__(self, module: torch.nn.Module, samples: bool = False) -> None:
        self.exposed: set[int] = set()  # the other storages that `.data` has reached
        self._module, self._samples = module, samples

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Raises StateChanged, in place of any error that the change has led to."""
        before = self._marks()
        self._storages = {storage for storage, *_ in before.values()} - {None}
        try:
            with ExitStack() as patches:
                data = property(self._data_of, self._set_data)
                patches.enter_context(mock.patch.object(torch.Tensor, "data", data))
                patches.enter_context(mock.patch.object(torch.Tensor, "set_", _set_unless_same))
                for name in _CLAMPS:
                    clamp = self._clamp_unless_within(name)
                    patches.enter_context(mock.patch.object(torch.Tensor, f"{name}_", clamp))
                yield
        finally:
            after = self._marks()
            for name in {**before, **after}:
                if before.get(name) != after.get(name):
                    raise changed_parameter(name)

    def _marks(self) -> dict[str, tuple[Any, ...]]:
        """A tuple compares tensors only if their ids are equal, and then by identity."""
        return {
            name: (_storage_of(p), id(p), p, p._version, self._samples and _sample(p))
            for name, p in self._module.named_parameters(remove_duplicate=False)
        }

    def _data_of(self, tensor: torch.Tensor) -> Any:
        """Unlike `.data`, a detached tensor shares its version counter."""
        if _storage_of(tensor) in self._storages:
            return tensor.detach()
        self._expose(tensor)
        return _DATA.__get__(tensor)

    def _set_data(self, tensor: torch.Tensor, values: torch.Tensor) -> None:
        _DATA.__set__(tensor, values)
        self._expose(tensor)

    def _expose(self, tensor: torch.Tensor) -> None:
        if (storage := _storage_of(tensor)) is not None:
            self.exposed.add(storage._cdata)

    def _clamp_unless_within(self, name: str) -> Any:
        """Models such as Gemma 3n clamp a weight to limits that it never reaches."""
        in_place = getattr(torch.Tensor, f"{name}_")

        def clamp(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
            is_watched = _storage_of(tensor) in self._storages
            if is_watched and torch.equal(getattr(tensor, name)(*args, **kwargs), tensor):
                return tensor
            return in_place(tensor, *args, **kwargs)

        return clamp


def _set_unless_same(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """A parametrization sets a weight to itself, and peft registers one in each pass of experts."""
    return tensor if len(args) == 1 and args[0] is tensor else _SET(tensor, *args, **kwargs)


def _sample(tensor: torch.Tensor) -> bytes:
    if not _is_plain(tensor) or not tensor.is_cpu:
        return b""
    size = min(tensor.nbytes, _SAMPLED_BYTES) if tensor.is_contiguous() else 0
    return ctypes.string_at(tensor.data_ptr(), size)


def digest_of(tensors: Any) -> bytes:
    """Of the dense tensors in a nest of dicts, lists and tuples."""
    digest = hashlib.sha256()
    for leaf in tree_leaves(tensors):
        if _is_plain(leaf):
            dense = leaf.detach().cpu().contiguous()
            digest.update(f"{dense.dtype}{dense.shape}".encode())
            digest.update(bytes_of(dense))
    return digest.digest()


class Buffer:
    """One of a module, which may change it or put another tensor in its place."""

    def __init__(self, name: str, owner: torch.nn.Module, key: str) -> None:
        self.name, self.owner, self.key = name, owner, key
        self.tensor = self.now()

    def now(self) -> Any:
        return self.owner._buffers.get(self.key)

    def set(self, value: torch.Tensor) -> None:
        self.owner._buffers[self.key] = self.tensor
        self.tensor.copy_(value)


def buffers_of(module: torch.nn.Module) -> Iterator[Buffer]:
    for prefix, part in module.named_modules():
        for key, buffer in part._buffers.items():
            if buffer is not None:
                yield Buffer(f"{prefix}.{key}" if prefix else key, part, key)


class ConstantBuffer:
    """A pass may write to it, but only the values that it has. They are read only after a write."""

    def __init__(self, buffer: Buffer) -> None:
        self._buffer, self._digest = buffer, digest_of(buffer.tensor)
        self._seen, self._version = buffer.tensor, buffer.tensor._version
        # transformers' LongRoPE and dynamic RoPE choose their frequencies by the batch's length.
        original = buffer.key.removesuffix("inv_freq") + "original_inv_freq"
        is_rope = buffer.key.endswith("inv_freq") and hasattr(buffer.owner, original)
        self._rope = (buffer.tensor.clone(), dict(vars(buffer.owner))) if is_rope else None

    def check(self, exposed: set[int], training: bool) -> None:
        if not training and self._rope is None:
            return
        now = self._buffer.now()
        if now is self._seen and now._version == self._version:
            storage = _storage_of(now)
            if storage is None or storage._cdata not in exposed:
                return
        if self._rope is not None:
            self._reset_rope(*self._rope)
        elif not _is_plain(now) or digest_of(now) != self._digest:
            raise StateChanged(
                f"the forward pass has changed the buffer {self._buffer.name}: replicas would "
                "come to differ, unless model.averaged names it"
            )
        self._seen = self._buffer.now()
        self._version = self._seen._version

    def _reset_rope(self, frequencies: torch.Tensor, attributes: dict[str, Any]) -> None:
        """Dynamic RoPE would keep those of the longest batch that this worker has seen."""
        owner = self._buffer.owner
        owner._buffers[self._buffer.key] = frequencies.to(self._buffer.now().device, copy=True)
        for name in [name for name in vars(owner) if name.endswith("max_seq_len_cached")]:
            setattr(owner, name, attributes.get(name, attributes.get("max_seq_len_cached")))
