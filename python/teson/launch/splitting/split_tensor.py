"""A tensor whose tokens are split among a group, but which any code can use as a whole tensor.

Outside split modules, every rank has the true values and the true gradients. Within them, a rank
has its own tokens, and their gradients are multiplied by the group's size. The ranks' gradients of
any parameter thus add up to the true gradient times that size, wherever the parameter is used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from teson.launch import Refusal
from teson.launch.runtime.call_site import script_location
from teson.launch.state.values import leaves_of, map_leaves
from teson.launch.tensor.sharded_compile import never_compile

from . import group

TOKENS = 1  # the dimension that is split
_aten = torch.ops.aten
_ALIASES = _aten.alias.default, _aten.detach.default


class _Values:
    """The values of a SplitTensor and of its aliases."""

    def __init__(self, own: Tensor, length: int) -> None:
        self.tensor = own
        self.length = length
        self.dtype = own.dtype  # A wider dtype takes effect only when the values are needed.
        self.is_whole = False  # Once gathered, the values may be changed in place.
        self._item = group.current.item

    def own(self) -> Tensor:
        self.tensor = self.tensor.to(self.dtype)
        return self.tensor

    def whole(self) -> Tensor:
        if self.is_whole:
            return self.tensor
        if self._item is not group.current.item:
            raise Refusal(
                f"{script_location()} reads a model's output after its microbatch has ended, but "
                f"with {group.current.option} each worker has only some of its tokens. Keep its "
                "detach(), or return it from the microbatch"
            )
        with torch.inference_mode(self.tensor.is_inference()):
            self.tensor = group.current.all_gather(self.tensor, self.length).to(self.dtype)
        self.is_whole = True
        return self.tensor


def _on_whole(name: str) -> Callable[..., Any]:
    """Returns an override for a method that needs the tensor's memory."""

    def method(self: SplitTensor, *arguments: object, **keywords: object) -> Any:
        return getattr(self.parts.whole().detach(), name)(*arguments, **keywords)

    never_compile(method)
    return method


class SplitTensor(Tensor):
    """Elementwise operators keep the tokens split, and any other operator gathers them first.

    Gathering is a collective. That is safe, since all ranks of the group run the same code."""

    parts: _Values

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    # A script keeps what it detaches, so that gives an ordinary tensor.
    detach = _on_whole("detach")
    data_ptr = _on_whole("data_ptr")
    untyped_storage = _on_whole("untyped_storage")
    numpy = _on_whole("numpy")
    tolist = _on_whole("tolist")
    __deepcopy__ = _on_whole("__deepcopy__")
    __reduce_ex__ = _on_whole("__reduce_ex__")
    __repr__ = _on_whole("__repr__")  # type: ignore[assignment]

    @staticmethod
    def over(parts: _Values) -> SplitTensor:
        own = parts.tensor
        shape = len(own), parts.length, *own.shape[2:]
        tensor: SplitTensor = Tensor._make_wrapper_subclass(
            SplitTensor, shape, dtype=parts.dtype, device=own.device
        )
        tensor.parts = parts
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        if func in _ALIASES:
            return cls.over(args[0].parts)
        tensors = [each for each in leaves_of((args, kwargs)) if isinstance(each, Tensor)]
        first = next(each for each in tensors if type(each) is cls)
        is_split = _is_elementwise(func, kwargs) and all(_fits(x, first) for x in tensors)

        widens = func is _aten._to_copy.default and kwargs.get("dtype") == torch.float32
        if is_split and widens and first.itemsize == 2:
            # Accelerate widens all outputs, although a Trainer reads only the loss.
            widened = _Values(first.parts.own(), first.parts.length)
            widened.dtype = torch.float32
            return cls.over(widened)

        def unwrapped(leaf: object) -> object:
            if not isinstance(leaf, cls):
                return leaf
            return leaf.parts.own() if is_split else leaf.parts.whole()

        result = func(*map_leaves(unwrapped, args), **map_leaves(unwrapped, kwargs))
        return cls.over(_Values(result, first.parts.length)) if is_split else result


def _is_elementwise(func: Any, keywords: dict[str, Any]) -> bool:
    if func is _aten._to_copy.default:
        return "device" not in keywords
    is_pure = not func._schema.is_mutable and torch.Tag.nondeterministic_seeded not in func.tags
    return is_pure and torch.Tag.pointwise in func.tags and len(func._schema.returns) == 1


def _fits(operand: Tensor, first: SplitTensor) -> bool:
    """Whether an elementwise operator can take this operand without gathering `first`."""
    if isinstance(operand, SplitTensor):
        return not operand.parts.is_whole and operand.shape == first.shape
    return operand.ndim < first.ndim - TOKENS


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, own: Tensor, length: int) -> Tensor:
        return SplitTensor.over(_Values(own.detach(), length))

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return own_tokens(gradient) * group.current.size, None


class _Cut(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, tensor: Tensor) -> Tensor:
        context.length = tensor.size(TOKENS)
        context.is_split = isinstance(tensor, SplitTensor)
        if isinstance(tensor, SplitTensor):
            if not tensor.parts.is_whole:
                return tensor.parts.own().detach()
            tensor = tensor.parts.tensor
        # A view would keep all tokens alive until the backward pass.
        own = group.current.own_part(tensor, TOKENS)
        return own.clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        whole = joined(gradient / group.current.size, context.length)
        return whole if context.is_split else gathered(whole)


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, tensor: SplitTensor) -> Tensor:
        return tensor.detach()  # type: ignore[no-any-return]

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> Tensor:
        return gradient


def joined(own: Tensor, length: int) -> Tensor:
    """Returns the tensor of `length` tokens of which each rank has given its `own`."""
    return _Join.apply(own, length)  # type: ignore[no-any-return]


def own_tokens(tensor: Tensor) -> Tensor:
    """Returns this rank's tokens of a SplitTensor, or of a tensor that is equal on all ranks."""
    return _Cut.apply(tensor)  # type: ignore[no-any-return]


def gathered(tensor: Tensor) -> Tensor:
    """Returns a SplitTensor as an ordinary tensor."""
    return _Gather.apply(tensor)  # type: ignore[no-any-return]


def is_split(value: object) -> bool:
    return isinstance(value, SplitTensor) and not value.parts.is_whole


for _function in (SplitTensor.__torch_dispatch__, _Join.backward, _Cut.backward):
    never_compile(_function)
