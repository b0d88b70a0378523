"""Moves gradients from autograd to a lane's flat fp32 buffer, and their sum back to `.grad`."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Callable

import torch

from teson.launch import Refusal
from teson.launch.state.values import TensorNames, checksums
from teson.launch.tensor.layouts import row_major
from teson.launch.tensor.shard_group import Owner
from teson.launch.tensor.sharded_tensor import owner_of

from . import gpu_memory
from .expert_routing import expert_weights
from .rounds import Item

Convert = Callable[[torch.Tensor, torch.dtype], torch.Tensor]
_NORM_ELEMENTS = 1 << 20
_STORED_ELEMENTS = 1 << 18  # Smaller gradients wait for others, and are stored with them.
_ALIGNMENT = 16  # train::flat_alignment
GPU_ALIGNMENT = 128  # that of torch's allocator, since kernels choose their algorithms by it
SENT = (
    "an item reads or changes a .grad after it has been reduced and freed, as by a second "
    "backward(). Read it after job.accumulate(). Or pass overlap=False or set TESON_NO_OVERLAP=1, "
    "with which each worker holds an item's whole gradient"
)


class SentGradient(torch.Tensor):
    """A `.grad` that has been passed on and freed."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def of(parameter: torch.Tensor) -> torch.Tensor:
        return torch.Tensor._make_wrapper_subclass(
            SentGradient,
            parameter.shape,
            parameter.stride(),
            dtype=parameter.dtype,
            device=parameter.device,
        )

    @classmethod
    def __torch_dispatch__(cls, *_: Any, **__: Any) -> Any:
        raise Refusal(SENT)


def exact_norm(gradient: torch.Tensor) -> float:
    return float(torch.linalg.vector_norm(gradient.detach(), dtype=torch.float64))


def _norms_of_pieces(vectors: list[torch.Tensor]) -> Sequence[torch.Tensor]:
    pieces: list[torch.Tensor] = []
    for each in vectors:
        pieces += torch.split(each, _NORM_ELEMENTS) if len(each) > _NORM_ELEMENTS else [each]
    return torch._foreach_norm(pieces) if pieces else ()


def _on_first_owner(sliced: Any) -> list[torch.Tensor]:
    """Returns its elements there, and nothing elsewhere. All shards call it."""
    group = sliced.backing.group
    first = sliced.backing.owners[0]
    found = group.fetch([sliced.part] if group.rank == first else ())
    return [data.view(sliced.dtype) for data in found.values()]


def _is_row_major(tensor: torch.Tensor, device: torch.device) -> bool:
    strides = row_major(tensor.shape, tensor.dtype).stride()
    return (tensor.device, tensor.stride()) == (device, strides)


def _copy(summed: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return summed.to(dtype, copy=True)


class FlatGradients:
    """The layout of one step's gradients in a flat buffer. The all-reduce overlaps a backward pass
    only once an item has shown that the script leaves each gradient as autograd has first made
    it."""

    def __init__(self, names: TensorNames, may_overlap: bool | None, device: torch.device) -> None:
        """`may_overlap` is None while that is not known."""
        self.may_overlap = may_overlap
        self._device = device
        self._parameters = list(names)
        self._names = list(names.values())
        for parameter, name in names.items():
            if parameter.dtype not in (torch.float32, torch.bfloat16, torch.float16):
                raise Refusal(
                    f"{name} is {parameter.dtype}, but gradients are summed in float32; "
                    "convert it to float32, bfloat16 or float16"
                )
        self._shapes = [self._shape_here(each) for each in self._parameters]
        counts = (each.numel() for each in self._shapes)
        unit = GPU_ALIGNMENT if self._parameters[0].is_cuda else _ALIGNMENT
        self._offsets = list(itertools.accumulate((n + -n % unit for n in counts), initial=0))
        self.elements = max(self._offsets[-1], _ALIGNMENT)

    def layout(self) -> list[tuple[int, Owner | None]]:
        """Returns each parameter's size and owner, on which the workers must agree."""
        return [(each.numel(), owner_of(each)) for each in self._parameters]

    def _shape_here(self, parameter: torch.Tensor) -> torch.Size:
        return parameter.shape

    def _summed(self, total: torch.Tensor, index: int, convert: Convert | None) -> torch.Tensor:
        """A parameter's part of `total`. `convert` gives it that dtype and a storage of its own."""
        view = self._view(total, index)
        return convert(view, self._parameters[index].dtype) if convert else view

    def _of_all_shards(self, values: list[Any]) -> list[Any]:
        return values

    def _exchange(self, gradients: list[torch.Tensor | None]) -> list[torch.Tensor | None]:
        """Sets each parameter's `.grad`, and returns the earlier ones."""
        before = [parameter.grad for parameter in self._parameters]
        for parameter, gradient in zip(self._parameters, gradients):
            parameter.grad = gradient
        return before

    def _view(self, flat: torch.Tensor, index: int) -> torch.Tensor:
        shape = self._shapes[index]
        offset = self._offsets[index]
        return flat.as_strided(shape, row_major(shape, flat.dtype).stride(), offset)

    @torch.no_grad()
    def _store(self, item: Item, indices: list[int]) -> None:
        """Adds these parameters' `.grad` to the lane. Its first item overwrites it instead, and
        zeroes the padding and the gradients that are missing."""
        assert item.gradient is not None
        flat = item.gradient.flat
        by_dtype: dict[torch.dtype, list[tuple[torch.Tensor, torch.Tensor]]] = {}
        gaps = []
        for index in indices:
            unwritten, end = self._offsets[index : index + 2]
            if (gradient := self._parameters[index].grad) is not None:
                unwritten += gradient.numel()
                view = self._view(flat, index)
                if gradient.layout == torch.strided and gradient.device == flat.device:
                    by_dtype.setdefault(gradient.dtype, []).append((view, gradient))
                else:
                    gradient = gradient.to_dense().to(flat.device)
                    if item.is_first:
                        view.copy_(gradient)
                    else:
                        view.add_(gradient)
            if item.is_first and unwritten < end:
                gaps.append(flat[unwritten:end])
        for pairs in by_dtype.values():
            views, gradients = zip(*pairs)
            (torch._foreach_copy_ if item.is_first else torch._foreach_add_)(views, gradients)
        if gaps:
            torch._foreach_zero_(gaps)

    @contextmanager
    def collecting(self, item: Item) -> Iterator[list[int]]:
        """Surrounds an item, and leaves `.grad` as it was, since an audit follows its step's sum.
        Afterwards, the list has the parameters that got no gradient."""
        listener = item.listener if self.may_overlap else None
        if item.gradient and item.is_first:
            item.gradient.release()
        seen: dict[int, tuple[torch.Tensor, int]] = {}  # each gradient and its version, in its hook
        unused: list[int] = []
        earlier = self._exchange([None] * len(self._parameters))
        # A GPU has no room for a large gradient twice, so each part is freed once it is stored.
        frees = self.may_overlap is not False and gpu_memory.is_large(self.elements, self._device)

        stream = torch.cuda.current_stream() if listener and self._device.type == "cuda" else None
        waiting: list[int] = []  # parameters whose gradients are final, but not stored yet
        waiting_elements = 0

        def on_accumulated(index: int, parameter: torch.Tensor) -> None:
            nonlocal waiting_elements
            if index in seen or parameter.grad is None:
                return
            if stream and torch.cuda.current_stream() != stream:  # The all-reduce follows only one.
                return
            final = []
            if frees and not parameter.grad.is_sparse:
                self._store(item, final := [index])
                parameter.grad = SentGradient.of(parameter)
            elif listener:
                waiting.append(index)
                waiting_elements += parameter.numel()
                if waiting_elements >= _STORED_ELEMENTS:
                    self._store(item, final := waiting.copy())
                    waiting[:] = []
                    waiting_elements = 0
            seen[index] = parameter.grad, parameter.grad._version
            if listener:
                for each in final:
                    listener.on_final(*self._offsets[each : each + 2])

        with ExitStack() as stack:
            # On one thread autograd's order is fixed, also on a device.
            stack.enter_context(torch.autograd.set_multithreading_enabled(False))
            for index, parameter in enumerate(self._parameters):
                if listener or frees or self.may_overlap is None:
                    register: Any = parameter.register_post_accumulate_grad_hook
                    stack.enter_context(register(partial(on_accumulated, index)))
            yield unused

        # Check that the script has left each gradient as its hook saw it, and store the rest.
        self.may_overlap = self.may_overlap is not False
        for index, parameter in enumerate(self._parameters):
            gradient = parameter.grad
            if index in seen and (
                gradient is not seen[index][0] or gradient._version != seen[index][1]
            ):
                self.may_overlap = False
                if isinstance(seen[index][0], SentGradient):
                    raise Refusal(SENT)
                if listener:
                    raise Refusal(
                        f"the gradient of {self._names[index]} has changed after its all-reduce "
                        "had begun, as by a second backward(); pass overlap=False to "
                        "job.accumulate(), or set TESON_NO_OVERLAP=1"
                    )
            if not (listener and index in seen) and not isinstance(gradient, SentGradient):
                waiting.append(index)
            if gradient is None:
                unused.append(index)
        self._store(item, waiting)
        self._exchange(earlier)

    @torch.no_grad()
    def take(self, total: torch.Tensor, unused: set[int], borrows: bool) -> None:
        """Adds the sum of all items to `.grad`. If that `borrows`, it overwrites `total`."""
        for index, parameter in enumerate(self._parameters):
            if index in unused:
                continue
            if parameter.grad is None and _is_row_major(parameter, total.device):
                parameter.grad = self._summed(total, index, gpu_memory.borrow if borrows else _copy)
            elif parameter.grad is None:
                parameter.grad = torch.empty_like(parameter).copy_(self._summed(total, index, None))
            else:
                parameter.grad.add_(self._summed(total, index, None).to(parameter.device))

    def checksums(self, flat: torch.Tensor) -> dict[str, list[int]]:
        """Returns those of each parameter's gradient, by shard. All shards call it."""
        count = len(self._names)
        sums = self._of_all_shards(checksums(self._view(flat, index) for index in range(count)))
        return {name: sums[index::count] for index, name in enumerate(self._names)}

    def norms(self, total: torch.Tensor) -> dict[str, float]:
        """Returns the norm of each parameter's gradient. All shards call it."""
        count = len(self._names)
        own = [exact_norm(self._view(total, index)) ** 2 for index in range(count)]
        squares = self._of_all_shards(own)
        return {name: math.sqrt(sum(squares[i::count])) for i, name in enumerate(self._names)}

    def squares(self, total: torch.Tensor) -> list[float]:
        """The squared norms of pieces, since a long sum in fp32 loses digits. They are sorted and
        without zeros, and so do not depend on the shards."""
        sizes = [end - begin for begin, end in zip(self._offsets, self._offsets[1:])]
        pieces: list[torch.Tensor] = []
        found: list[torch.Tensor] = []
        experts = expert_weights()
        for index, own in enumerate(torch.split(total[: self._offsets[-1]], sizes)):
            parameter = self._parameters[index]
            if parameter in experts:
                pieces += self._view(total, index).flatten(1) if sizes[index] else ()
            elif isinstance(owner_of(parameter), tuple):  # Its pieces straddle its slices.
                found += _norms_of_pieces(_on_first_owner(self._summed(total, index, None)))
            elif sizes[index]:
                pieces.append(own)
        found += _norms_of_pieces(pieces)
        norms = torch.stack(found).tolist() if found else []
        return sorted(filter(None, self._of_all_shards([each * each for each in norms])), key=repr)
