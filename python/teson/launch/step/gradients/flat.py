"""Moves gradients from autograd to a lane's flat fp32 buffer, and their sum back to `.grad`."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from teson.common.transfers import Transfers, cut_across_slices
from teson.launch import Refusal
from teson.launch.state.model_index import VERSION
from teson.launch.state.values import TensorNames
from teson.launch.tensor.buckets import are_uniform, assign_buckets, vectors_at, views_at
from teson.launch.tensor.elements import checksums
from teson.launch.tensor.gradient_use import GRAD, after_accumulation, observing_gradients
from teson.launch.tensor.layouts import Geometry, row_major
from teson.launch.tensor.shard_group import Owner
from teson.launch.tensor.sharded_tensor import full_tensor, owner_of

from .. import gpu_memory
from ..expert_routing import expert_weights
from ..rounds import Item, Version

_NORM_ELEMENTS = 1 << 20
_GPU_NORM_ELEMENTS = 1 << 24  # A GPU adds in a tree anyway, and waits for the host at each piece.
_BUCKET_ELEMENTS = 1 << 18
_GPU_BUCKET_ELEMENTS = 1 << 21
_PLACEHOLDERS_MAX = 1 << 12
_ALIGNMENT = 16  # train::flat_alignment
GPU_ALIGNMENT = 128  # that of torch's allocator, since kernels choose their algorithms by it
# `map` applies this to many tensors without running any Python code.
_GRADIENT = GRAD.__get__
SENT = (
    "an item reads or changes a .grad after it has been reduced and freed, as by a second "
    "backward(). Read it after job.accumulate(). Or pass overlap=False or set TESON_NO_OVERLAP=1, "
    "with which each worker holds an item's whole gradient"
)


class SentGradient(torch.Tensor):
    """A `.grad` that has been passed on and freed."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    @lru_cache(_PLACEHOLDERS_MAX)
    def of(_index: int, geometry: Geometry, device: torch.device) -> torch.Tensor:
        """Returns the placeholder for a parameter, which later steps use again."""
        shape, strides, _, dtype = geometry
        return torch.Tensor._make_wrapper_subclass(
            SentGradient, shape, strides, dtype=dtype, device=device
        )

    @classmethod
    def __torch_dispatch__(cls, *_: Any, **__: Any) -> Any:
        raise Refusal(SENT)


class _Seen(NamedTuple):
    """A bucket's gradients and their versions, at the moment when the bucket became complete."""

    gradients: list[torch.Tensor]
    versions: list[int]


def exact_norm(gradient: torch.Tensor) -> float:
    return float(torch.linalg.vector_norm(gradient.detach(), dtype=torch.float64))


def norm_of_gradients(parameters: Iterable[torch.Tensor]) -> float:
    gradients = (full_tensor(each.grad).to_dense() for each in parameters if each.grad is not None)
    return math.hypot(*map(exact_norm, gradients))


def _norms_of_pieces(vectors: Iterable[torch.Tensor], length: int) -> Sequence[torch.Tensor]:
    pieces: list[torch.Tensor] = []
    for each in vectors:
        if each.numel() > length:
            pieces += torch.split(each, length)
        else:
            pieces.append(each)
    return torch._foreach_norm(pieces) if pieces else ()


def _own_pieces(sliced: Any, length: int) -> list[torch.Tensor]:
    """Returns the pieces of a sliced tensor that begin on this worker. All owners call it."""
    group = sliced.backing.group
    if (own := sliced.local()) is None:
        return []
    transfers = Transfers()
    pieces = cut_across_slices(own.view(-1), sliced.backing.owners, group.rank, length, transfers)
    group.start(transfers)
    group.finish()
    return pieces


def _is_row_major(tensor: torch.Tensor, device: torch.device) -> bool:
    strides = row_major(tensor.shape, tensor.dtype).strides
    return (tensor.device, tensor.stride()) == (device, strides)


class FlatGradients:
    """Lays out one step's gradients in a flat buffer, and copies them in and out.

    The all-reduce overlaps with the backward pass only after an item has shown that the script does
    not change a gradient once autograd has accumulated it."""

    def __init__(self, names: TensorNames, may_overlap: bool | None, device: torch.device) -> None:
        """`may_overlap` is None while that is not known."""
        self.may_overlap = may_overlap
        # The last item has changed this parameter's gradient after its all-reduce had begun.
        self.changed_late = ""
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
        self._sizes = tuple(map(math.prod, self._shapes))
        self._alignment = GPU_ALIGNMENT if self._parameters[0].is_cuda else _ALIGNMENT
        self._padded_sizes = tuple(size + -size % self._alignment for size in self._sizes)
        self._offsets = list(itertools.accumulate(self._padded_sizes, initial=0))
        self.elements = max(self._offsets[-1], _ALIGNMENT)
        # A GPU has no room for a large gradient twice, so each part is freed once it is stored.
        self._is_large = gpu_memory.is_large(self.elements, device)
        self._loan: gpu_memory.Loan | None = None

    def layout(self) -> list[tuple[int, Owner | None]]:
        """Returns each parameter's size and owner, on which the workers must agree."""
        return [(each.numel(), owner_of(each)) for each in self._parameters]

    def _shape_here(self, parameter: torch.Tensor) -> torch.Size:
        return parameter.shape

    def _summed(self, total: torch.Tensor, index: int) -> torch.Tensor:
        """Returns a parameter's view of `total`."""
        return self._view(total, index)

    def _gradient(self, total: torch.Tensor, index: int, lent: torch.Tensor | None) -> torch.Tensor:
        """Returns a parameter's part of `total` in its dtype: in `lent`, or else as a copy."""
        if lent is None:
            return self._view(total, index).to(self._parameters[index].dtype, copy=True)
        if lent.dtype != total.dtype:
            lent.copy_(self._view(total, index).to(lent.dtype))
        return lent

    def _of_all_shards(self, values: list[Any]) -> list[Any]:
        return values

    def _buckets(self) -> list[range]:
        """Returns the buckets as ranges of parameter indices.

        Each parameter has its own bucket while `may_overlap` is unknown, or if memory is short."""
        capacity = _GPU_BUCKET_ELEMENTS if self._device.type == "cuda" else _BUCKET_ELEMENTS
        if self.may_overlap is None or self._is_large:
            capacity = -1
        return assign_buckets(self._sizes, self._alignment, capacity)

    def _gradients(self, bucket: range) -> list[Any]:
        """Returns the `.grad` of each parameter in `bucket`, which may be None."""
        return list(map(_GRADIENT, self._parameters[bucket.start : bucket.stop]))

    def _exchange(self, gradients: list[torch.Tensor | None]) -> list[torch.Tensor | None]:
        """Sets each parameter's `.grad`, and returns the earlier ones."""
        before = list(map(_GRADIENT, self._parameters))
        for parameter, old, new in zip(self._parameters, before, gradients):
            if new is not old:
                GRAD.__set__(parameter, new)
        return before

    def _view(self, flat: torch.Tensor, index: int) -> torch.Tensor:
        shape = self._shapes[index]
        offset = self._offsets[index]
        return flat.as_strided(shape, row_major(shape, flat.dtype).strides, offset)

    def _views(self, flat: torch.Tensor, bucket: range) -> list[torch.Tensor]:
        address = flat.data_ptr() + flat.itemsize * self._offsets[bucket.start]
        return views_at(address, tuple(self._shapes[bucket.start : bucket.stop]), flat.device)

    @torch.no_grad()
    def _store(self, item: Item, bucket: range) -> None:
        """Adds the bucket's gradients to the lane's buffer.

        A lane's first item overwrites the buffer instead, and zeroes padding and missing gradients.
        """
        assert item.gradient is not None
        flat = item.gradient.flat
        write = torch._foreach_copy_ if item.is_first else torch._foreach_add_
        views = self._views(flat, bucket)
        gradients = self._gradients(bucket)
        if are_uniform(gradients, flat.device):
            write(views, gradients)
        else:
            for view, gradient in zip(views, gradients):
                if gradient is not None:
                    write([view], [gradient.to_dense().to(flat.device)])
                elif item.is_first:
                    view.zero_()
        end = self._offsets[bucket[-1]] + self._sizes[bucket[-1]]
        if item.is_first and end < self._offsets[bucket.stop]:
            flat[end : self._offsets[bucket.stop]].zero_()

    def _hooking(
        self, buckets: list[range], on_complete: Callable[[range], None], checks_stream: bool
    ) -> AbstractContextManager[None]:
        """Calls `on_complete` during a backward pass for buckets that have all their gradients.

        A bucket is checked when its first parameter gets a gradient. If it is not complete by
        then, it is checked again with each later bucket."""
        stream = torch.cuda.current_stream() if checks_stream else None
        strayed: set[range] = set()  # The all-reduce follows only one stream.
        pending: list[range] = []
        hooked = {i: each for each in buckets for i in (each if checks_stream else each[:1])}

        def on_accumulated(index: int, _: torch.Tensor) -> None:
            own = hooked[index]
            if checks_stream and torch.cuda.current_stream(self._device) != stream:
                strayed.add(own)
            if index != own.start or own in strayed:
                return
            pending.append(own)
            for bucket in pending.copy():
                if bucket not in strayed and type(None) not in map(type, self._gradients(bucket)):
                    pending.remove(bucket)
                    on_complete(bucket)

        return after_accumulation(self._parameters, hooked, on_accumulated)

    @contextmanager
    def collecting(self, item: Item) -> Iterator[list[int]]:
        """Surrounds an item, and stores the item's gradients in its lane.

        Afterwards, the yielded list has the indices of the parameters without a gradient. `.grad`
        is left as it was, since an audit recomputes an item after the step's sum is in `.grad`."""
        listener = item.listener if self.may_overlap else None
        self.changed_late = ""
        if item.gradient and item.is_first:
            item.gradient.release()
        earlier = self._exchange([None] * len(self._parameters))
        frees = self._is_large and self.may_overlap is not False
        buckets = self._buckets()
        stored: set[range] = set()
        seen: dict[range, _Seen] = {}

        def on_complete(bucket: range) -> None:
            if bucket in seen:
                return
            first = self._parameters[bucket.start]
            is_freed = frees and not _GRADIENT(first).is_sparse
            if is_freed or (listener and self.elements >= _BUCKET_ELEMENTS):
                self._store(item, bucket)
                stored.add(bucket)
            if is_freed:
                first.grad = SentGradient.of(bucket.start, Geometry.of(first), first.device)
            gradients = self._gradients(bucket)
            seen[bucket] = _Seen(gradients, list(map(VERSION, gradients)))
            if listener and bucket in stored:
                listener.on_final(self._offsets[bucket.start], self._offsets[bucket.stop])

        hooked = buckets if listener or frees or self.may_overlap is None else []
        checks_stream = bool(listener) and self._device.type == "cuda"
        unused: list[int] = []
        is_observed = self.may_overlap is None and not frees
        observing = observing_gradients(self._on_use) if is_observed else nullcontext()
        # On one thread autograd's order is fixed, also on a device.
        with torch.autograd.set_multithreading_enabled(False), observing:
            with self._hooking(hooked, on_complete, checks_stream):
                try:
                    yield unused
                except Exception:  # Under plain `python`, the script may go on.
                    self._exchange(earlier)
                    raise

        self.may_overlap = self.may_overlap is not False
        for bucket in buckets:
            if bucket in seen:
                self._check_unchanged(bucket, seen[bucket], overlaps=bool(listener))
            if bucket not in stored:
                self._store(item, bucket)
        gradients = self._exchange(earlier)
        unused += (index for index, gradient in enumerate(gradients) if gradient is None)

    def _on_use(self, _: torch.Tensor, gradient: torch.Tensor | None, __: object) -> None:
        """A script that holds a gradient can change it through `.data`, which no version shows."""
        if gradient is not None:
            self.may_overlap = False

    def _check_unchanged(self, bucket: range, seen: _Seen, overlaps: bool) -> None:
        """Ends the overlap if the script has changed a gradient. Refuses if that was freed."""
        for index, gradient, old, version in zip(bucket, self._gradients(bucket), *seen):
            if gradient is old and gradient._version == version:
                continue
            self.may_overlap = False
            if isinstance(old, SentGradient):
                raise Refusal(SENT)
            if overlaps:
                self.changed_late = self._names[index]

    def prepare_loan(self, flat: torch.Tensor) -> gpu_memory.Loan:
        """Does most of the work of a `take` that borrows, in case the sum arrives in `flat`."""
        if self._loan is None or self._loan.address != flat.data_ptr():
            parts = {
                index: (self._offsets[index], row_major(self._shapes[index], each.dtype))
                for index, each in enumerate(self._parameters)
                if self._sizes[index] and _is_row_major(each, self._device)
            }
            self._loan = gpu_memory.Loan(flat, parts)
        return self._loan

    @torch.no_grad()
    def take(self, total: torch.Tensor, unused: set[int], borrows: bool) -> None:
        """Adds `total`, the sum of all items, to `.grad`. `borrows` may overwrite `total`."""
        lent = self.prepare_loan(total).begin(total) if borrows else {}
        self._loan = None
        for bucket in self._buckets():
            parameters = self._parameters[bucket.start : bucket.stop]
            if (
                len(bucket) > 1
                and not (borrows and parameters[0].dtype == total.dtype)  # That needs no kernel.
                and unused.isdisjoint(bucket)
                and are_uniform(parameters, total.device)
                and set(map(type, self._gradients(bucket))) == {type(None)}
            ):
                gradients = list(map(torch.empty_like, parameters))
                torch._foreach_copy_(gradients, self._views(total, bucket))
                for parameter, gradient in zip(parameters, gradients):
                    GRAD.__set__(parameter, gradient)
                continue
            for index in bucket:
                if index not in unused:
                    self._take_one(total, index, lent.get(index))

    def _take_one(self, total: torch.Tensor, index: int, lent: torch.Tensor | None) -> None:
        parameter = self._parameters[index]
        if (earlier := _GRADIENT(parameter)) is not None:
            earlier.add_(self._summed(total, index).to(parameter.device))
        elif lent is not None or _is_row_major(parameter, total.device):
            GRAD.__set__(parameter, self._gradient(total, index, lent))
        else:
            GRAD.__set__(parameter, torch.empty_like(parameter).copy_(self._summed(total, index)))

    @torch.no_grad()
    def withdraw(self, sums: list[torch.Tensor], index: int) -> torch.Tensor:
        """Returns a parameter's total gradient in the buffers `sums`, and zeroes it there."""
        parameter = self._parameters[index]
        total = torch.zeros_like(parameter, dtype=torch.float32, requires_grad=False)
        for flat in sums:
            view = self._view(flat, index)
            total += view.to(total.device)
            view.zero_()
        return total.to(parameter.dtype)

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

    def norms_of_pieces(self, total: torch.Tensor, version: int) -> torch.Tensor:
        """Starts to compute norms for `squares`: many, since a long sum in fp32 loses digits."""
        is_long = total.is_cuda and version >= Version.LONG_NORMS
        length = _GPU_NORM_ELEMENTS if is_long else _NORM_ELEMENTS
        found: list[torch.Tensor] = []
        sizes: list[int] = []
        is_taken: list[bool] = []
        experts = set(map(id, expert_weights()))
        assert total.dtype == torch.float32 and len(total) >= self._offsets[-1]
        for index, (parameter, padded) in enumerate(zip(self._parameters, self._padded_sizes)):
            if padded and id(parameter) in experts:
                count = self._shapes[index][0]
                sizes += [*[self._sizes[index] // count] * count, padded - self._sizes[index]]
                is_taken += [*[True] * count, False]
                continue
            if is_sliced := type(owner_of(parameter)) is tuple and id(parameter) not in experts:
                found += _norms_of_pieces(_own_pieces(self._summed(total, index), length), length)
            sizes.append(padded)
            is_taken.append(padded > 0 and not is_sliced)
        vectors = vectors_at(total.data_ptr(), tuple(sizes), total.device)
        found += _norms_of_pieces(itertools.compress(vectors, is_taken), length)
        return torch.stack(found) if found else total.new_empty(0)

    def squares(self, norms: torch.Tensor) -> list[float]:
        """Returns all shards' squared `norms`: sorted and without zeros, so equal on any layout."""
        own = [each * each for each in norms.tolist()]
        return sorted(filter(None, self._of_all_shards(own)), key=repr)
