"""Brings the gradients of an eager pass into the worker's flat memory."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import torch

from teson.common.devices import tensor_at

from .weights import Entry


class Gradients:
    """Indices are those of `entries`: the trained parameters, then the averaged buffers."""

    def __init__(self, entries: list[Entry], device: torch.device) -> None:
        self.used: set[int] = set()  # the parameters that got a gradient in this pass
        self._entries, self._device = entries, device
        self._parameters = [entry.tensor for entry in entries if entry.kind == "trained"]
        self._address: int | None = None
        self._views: list[torch.Tensor] = []
        self._discards = False
        for index, parameter in enumerate(self._parameters):
            parameter.register_post_accumulate_grad_hook(partial(self._note_use, index))  # type: ignore[no-untyped-call]

    def begin(self, address: int | None) -> None:
        """Backward adds fp32 gradients straight to the whole one at `address`, if there is one."""
        self.used.clear()
        self._discards = False
        if address != self._address:
            self._address = address
            self._views = [self._view(entry, address) for entry in self._entries] if address else []
        for parameter, view, entry in zip(self._parameters, self._views, self._entries):
            parameter.grad = view if parameter.dtype == view.dtype and not entry.stays else None

    def takes(self, index: int) -> bool:
        """Whether a gradient counts that other ranks are about to compute for this pass."""
        if not self._discards:
            self.used.add(index)
        return not self._discards

    def whole(self, index: int) -> torch.Tensor:
        return self._views[index]

    def discard(self) -> None:
        """For the rest of this pass, all that counts is which parameters get a gradient."""
        self._discards = True
        self.take_arrivals()

    def take_arrivals(self) -> set[int]:
        """Throws away all gradients that are not collected, and returns whose they were."""
        arrived = {i for i, parameter in enumerate(self._parameters) if parameter.grad is not None}
        for index in arrived:
            self._parameters[index].grad = None
        return arrived

    def collect(self, indices: Iterable[int], address: int | None = None) -> None:
        """Adds what the pass has put elsewhere. `address` is that of element 0, for a bucket."""
        for index in indices:
            tensor = self._entries[index].tensor
            gradient, tensor.grad = tensor.grad, None
            if gradient is None or self._discards and index < len(self._parameters):
                continue
            entry = self._entries[index]
            view = self._views[index] if address is None else self._view(entry, address)
            if gradient is not view:
                self.used.add(index)
                view.add_(gradient.detach())

    def _note_use(self, index: int, _: torch.Tensor) -> None:
        self.used.add(index)

    def _view(self, entry: Entry, address: int) -> torch.Tensor:
        first = address + entry.offset * torch.float32.itemsize
        flat = tensor_at(first, entry.tensor.numel(), torch.float32, self._device)
        return flat.view(entry.tensor.shape)
