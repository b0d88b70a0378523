"""Follows the tensors of one unsharded microbatch, and derives a worker's peak under a layout."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from teson.launch.step.gpu_memory import LARGE_GRADIENT_SHARE
from teson.launch.tensor.prefetch import usual_window

GPU_BYTES = 85e9  # an H100's; on a smaller GPU, a worker frees its gradients sooner
_FP32 = torch.float32.itemsize


class Peak(NamedTuple):
    """A worker's bytes at the peak of a step."""

    weights: float
    gradients: float
    optimizer: float
    activations: float  # with gathered weights, and the optimizer's temporaries


class Microbatch(TorchDispatchMode):
    """Counts the storages that operators return, for as long as each is alive."""

    def __init__(self, parameters: list[Tensor], shards: int, window_mb: float | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._parameters = parameters
        self._shards = shards
        self._trained = [each for each in parameters if each.requires_grad]
        self._window = usual_window(_elements(parameters), window_mb)
        self._weights = weakref.WeakSet(each.untyped_storage() for each in parameters)
        self._counted = weakref.WeakSet(self._weights)
        self._alive = 0
        self._highest = 0  # since the first gradient, if there has been one
        self._highest_before_gradients: int | None = None
        self._gradient_bytes = _FP32 * _elements(self._trained)
        self._frees = shards > 1 or self._gradient_bytes > LARGE_GRADIENT_SHARE * GPU_BYTES
        for each in self._trained:
            each.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]

    def __torch_dispatch__(
        self, operator: Callable[..., Any], _: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        if operator is torch.ops.aten._local_scalar_dense.default and _is_fake_float(args[0]):
            return 1.0  # The script logs its loss.
        result = operator(*args, **kwargs or {})
        weights = [each for each in _tensors(args) if each.untyped_storage() in self._weights]
        is_gathered = self._shards > 1 and bool(weights)
        is_cast = operator is torch.ops.aten._to_copy.default
        for storage in (each.untyped_storage() for each in _tensors(result)):
            if is_gathered and is_cast:
                self._weights.add(storage)  # The owner casts, and only a use gathers the result.
                self._counted.add(storage)
            elif storage not in self._counted:
                self._counted.add(storage)
                self._add(storage.nbytes())
                weakref.finalize(storage, self._add, -storage.nbytes())
        gathered = max(map(self._gathered_bytes, weights)) if is_gathered else 0
        self._highest = max(self._highest, self._alive + gathered)
        return result

    def _on_gradient(self, parameter: Tensor) -> None:
        if self._highest_before_gradients is None:
            self._highest_before_gradients = self._highest
            self._highest = self._alive
        if self._shards > 1 and parameter.dtype != torch.float32:
            # It is reduced in an fp32 copy. Of two shards, the owner widens the other's too.
            size = _FP32 if self._shards > 2 else parameter.itemsize + 2 * _FP32
            self._highest = max(self._highest, self._alive + size * parameter.numel())
        if self._frees:
            parameter.grad = None

    def _add(self, size: int) -> None:
        self._alive += size

    def _gathered_bytes(self, weight: Tensor) -> int:
        """The weight's own window, and the next one."""
        return (max(weight.numel(), self._window) + self._window) * weight.itemsize

    def peak(self, optimizers: Iterable[Optimizer], accumulates: bool, is_alone: bool) -> Peak:
        """Call it after the backward pass. It steps the optimizers, to see their state.

        Unless a worker `accumulates` several microbatches, it allocates the fp32 gradient when it
        first sends or frees a gradient, or else after the pass. So the loss's backward pass, in
        which activations often peak, comes before that."""
        temporaries = state = 0
        for each in self._trained:
            each.grad = torch.empty_like(each) if each.grad is None else each.grad
        for optimizer in optimizers:
            optimizer.step()
            state += sum(each.nbytes for each in _tensors(list(optimizer.state.values())))
            for group in filter(_uses_foreach, optimizer.param_groups):
                temporaries = max(temporaries, sum(each.nbytes for each in group["params"]))

        def phase(activations: float, has_gradient: bool) -> Peak:
            return Peak(
                weights=sum(each.nbytes for each in self._parameters) / self._shards,
                gradients=self._gradient_bytes / self._shards if has_gradient else 0,
                optimizer=state / self._shards,
                activations=activations,
            )

        return max(
            phase(self._highest_before_gradients or 0, accumulates),
            phase(self._highest, accumulates or self._frees or not is_alone),
            phase(max(self._alive, temporaries / self._shards), has_gradient=True),
            key=sum,
        )


def _uses_foreach(group: dict[str, Any]) -> bool:
    """On a GPU, that is the default of torch's optimizers, and copies the whole group once."""
    return group.get("foreach", False) is not False and not group.get("fused")


def _is_fake_float(tensor: Tensor) -> bool:
    return hasattr(tensor, "fake_mode") and tensor.is_floating_point()


def _tensors(tree: object) -> list[Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor) and not each.is_sparse]


def _elements(tensors: Iterable[Tensor]) -> int:
    return sum(each.numel() for each in tensors)
