"""Lets the linear layers and RMS norms of an item compute on plain gathered tensors.

Each operator on a ShardedTensor passes through Python, and a linear layer has up to ten operators.
Here the layer gathers its weights first, and then runs the same kernels, so results stay bitwise
identical.

Only one operator sees a gathered weight. Hooks and all other code still see the parameter, and the
gradients of the parameter's uses are added in the same order.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional
from torch.utils import checkpoint

from teson.launch.compat import TORCH

from .layouts import Geometry
from .pieces import Cut, PieceGradient
from .prefetch import WeightPrefetcher
from .saved_hooks import active_hooks
from .schedule import StorageRef
from .sharded_compile import memory_of, never_compile, unchanged
from .sharded_tensor import ShardedTensor, geometry_of, through_autocast

# A region under activation checkpointing keeps its gathered weights from the recomputation until
# its backward pass. This limit is in prefetch windows.
_REGION_WINDOWS_MAX = 4
_SCALE_ELEMENTS_MAX = 1 << 16  # Autograd may keep a gathered vector of this size.
_GEOMETRIES_MAX = 1024
_FORWARD = "torch.nn:Linear.forward"
_running: _Pass | None = None


@contextmanager
def plain_weights(prefetcher: WeightPrefetcher) -> Iterator[None]:
    """Surrounds an item, in which `Linear.forward` and `ShardedTensor.__mul__` gather first.

    The patches stay, and do nothing between items: CPython stops caching the attributes of a class
    that has changed 1,000 times. A script's own `Linear.forward` is left alone."""
    global _running
    if "__mul__" not in vars(ShardedTensor):
        for function in (_scale, _is_ordinary_call, _Pass.linear):
            never_compile(function)
        ShardedTensor.__mul__ = _scale  # type: ignore[method-assign, assignment]
    if getattr(torch.nn.Linear.forward, "__globals__", None) is vars(torch.nn.modules.linear):
        never_compile(_forward, with_callees=False)  # Dynamo treats the original the same way.
        TORCH.replace(_FORWARD, _forward)
    _running = _Pass(prefetcher)
    try:
        yield
    finally:
        _running = None


def _forward(self: torch.nn.Linear, input: Tensor) -> Tensor:
    # TorchScript compiles only the last line.
    if not torch.jit.is_scripting():  # type: ignore[attr-defined]
        if not torch.compiler.is_compiling() and _running and _is_ordinary_call(input):
            return _running.linear(input, self.weight, self.bias)
    return functional.linear(input, self.weight, self.bias)


def _scale(weight: ShardedTensor, other: Any) -> Tensor:
    """Computes `weight * other`, with which transformers' RMS norms end."""
    is_small = weight.is_stored_parameter and weight.backing.elements <= _SCALE_ELEMENTS_MAX
    if _running and is_small and _is_ordinary_call(other):
        return torch.mul(_running.gather(weight, weight.part), other)
    return Tensor.__mul__(weight, other)


def _is_ordinary_call(input: object) -> bool:
    """Whether nothing but autograd observes the operators of this call."""
    return (
        type(input) is Tensor
        and not torch.is_inference_mode_enabled()
        and functional.linear is torch._C._nn.linear
        and not torch.overrides.has_torch_function_unary(input)
        and not torch._C._len_torch_dispatch_stack()
        and not torch._C._are_functorch_transforms_active()
        and not torch._C._is_tracing()
    )


def _part_for(weight: ShardedTensor) -> StorageRef | None:
    """Returns what to gather for a linear layer, or None if the weight must stay as it is."""
    if type(weight) is not ShardedTensor or not weight.is_stored_parameter:
        return None
    storage = weight.backing
    device = _type_of(storage.device)
    geometry = geometry_of(weight)  # A tensor subclass's own properties are slow.
    source = geometry.dtype
    target = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else source
    if target == source:
        return StorageRef(storage.number)
    # Without gradients, `matmul` chooses its kernel by whether the cached cast requires them.
    if _is_cached(weight) and not (torch.is_grad_enabled() and device in ("cpu", "cuda")):
        return None
    if source == torch.float32 and _is_whole(geometry, storage.size):
        return StorageRef(storage.number, (source, target))
    return None


def _is_cached(weight: ShardedTensor) -> bool:
    """Whether the uses of a weight share one cast, and so add their gradients in its dtype."""
    return torch.is_autocast_cache_enabled() and weight.requires_grad


@functools.cache
def _type_of(device: torch.device) -> str:
    return device.type


@functools.lru_cache(_GEOMETRIES_MAX)
def _is_whole(geometry: Geometry, size: int) -> bool:
    """Whether a tensor is contiguous, and covers all `size` bytes of its storage."""
    like = torch.empty_strided(
        geometry.shape, geometry.strides, dtype=geometry.dtype, device="meta"
    )
    return like.nbytes == size and like.is_contiguous()


class _Attach(torch.autograd.Function):
    """Passes the gradient of gathered values to their parameter. Autograd converts the dtype."""

    @staticmethod
    def forward(context: Any, _: Tensor, values: list[Tensor]) -> Tensor:
        context.set_materialize_grads(False)
        return values[0]

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


# This skips `Function.apply`, whose search for torch.func's wrappers takes longer than the call.
_attach: Callable[..., Tensor] = super(torch.autograd.Function, _Attach).apply


class _Pass:
    """Gathers the weights of one item, and limits how many gathered weights autograd keeps."""

    def __init__(self, prefetcher: WeightPrefetcher) -> None:
        self._prefetcher = prefetcher
        self._region: object = None  # the unpack hook of the latest checkpointed region
        self._region_elements = 0

    def linear(self, input: Tensor, weight: Any, bias: Any) -> Tensor:
        part = _part_for(weight)
        is_recorded = torch.is_grad_enabled()
        hooks = is_recorded and active_hooks()
        if part is None or (hooks and not self._add_to_region(hooks[1], weight)):
            return functional.linear(input, weight, bias)
        if bias is not None and (bias_part := _part_for(bias)):
            bias = self.gather(bias, bias_part)
        values = self.gather(weight, part)
        if hooks or not is_recorded or self._prefetcher.is_retained(part):
            return functional.linear(input, values, bias)
        if values.is_cuda:
            self._prefetcher.release_if_large(weight.backing)
        with _gathering_again(self._prefetcher.read, part, memory_of(values)):
            return functional.linear(input, values, bias)

    def _add_to_region(self, unpack: object, weight: ShardedTensor) -> bool:
        """Returns whether the hook is that of a checkpointed region with room for the weight."""
        if unpack is not self._region:
            self._region = unpack
            self._region_elements = 0
        self._region_elements += weight.backing.elements
        has_room = self._region_elements <= _REGION_WINDOWS_MAX * self._prefetcher.window
        return has_room and getattr(unpack, "__globals__", None) is vars(checkpoint)

    def gather(self, weight: ShardedTensor, part: StorageRef) -> Tensor:
        if part.cast and _is_cached(weight):
            return through_autocast(weight)
        data = _read(self._prefetcher.read, part)
        values = weight.within_cast(data, part.cast[1]) if part.cast else weight.within(data)
        if not weight.requires_grad:
            return values
        if torch.is_grad_enabled():
            return _attach(weight, [values])
        # `matmul` chooses its kernel by this flag, which a cast would not have.
        return values if part.cast else values.detach().requires_grad_()


def _read(read: Callable[[StorageRef], Tensor], part: StorageRef) -> Tensor:
    """Returns a gathered weight that autograd can save.

    A weight prefetched in inference mode, as during a teacher model's pass, must be cloned."""
    data = read(part)
    return data.clone() if data.is_inference() else data


def _gathering_again(
    read: Callable[[StorageRef], Tensor], part: StorageRef, memory: int | None
) -> saved_tensors_hooks:
    """Makes autograd save only the geometry of views of `memory`, and gather again later."""

    def pack(tensor: Tensor) -> object:
        if memory_of(tensor) == memory:
            return Geometry.of(tensor)
        return tensor.detach(), tensor._version

    def unpack(saved: Any) -> Tensor:
        if isinstance(saved, Geometry):
            return saved.view_of(_read(read, part))
        return unchanged(saved)

    return saved_tensors_hooks(pack, unpack)


class _AttachPiece(torch.autograd.Function):
    """Passes the gradient of a piece to its parameter."""

    @staticmethod
    def forward(context: Any, _: Tensor, values: list[Tensor], cut: Cut, piece: int) -> Tensor:
        context.place = cut, piece
        return values[0]

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        return PieceGradient.of(gradient, *context.place), None, None, None


def linear_on_piece(input: Tensor, weight: ShardedTensor, bias: Tensor | None, cut: Cut) -> Tensor:
    """Computes a linear layer with this worker's piece of the weight, in any item."""
    storage = weight.backing
    device = _type_of(storage.device)
    source = geometry_of(weight).dtype
    target = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else source
    part = StorageRef(storage.number, () if target == source else (source, target), cut=cut)
    read = storage.group.reader([part])
    rows = cut.rows // cut.pieces if cut.dim == 0 else cut.rows
    values = _read(read, part).view(target).view(rows, -1)
    if weight.requires_grad and torch.is_grad_enabled():
        piece = storage.group.rank % cut.pieces
        values = _AttachPiece.apply(weight, [values], cut, piece)
    if active_hooks():  # A checkpointed region keeps its pieces from the recomputation on.
        return functional.linear(input, values, bias)
    with _gathering_again(read, part, memory_of(values)):
        return functional.linear(input, values, bias)
