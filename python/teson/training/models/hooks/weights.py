"""The tensors of an eager module that lie in the worker's flat arrays, and their initial values."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any

import torch

from teson.common.devices import tensor_at
from teson.common.settings import Settings
from teson.moe import experts
from teson.moe.routing import averaged_buffers
from teson.training.models.deferred import InitialValues

from .units import is_compiled

_HALF_TYPES = (torch.bfloat16, torch.float16)
_HALF_SHARE_MIN = 0.9


def has_bf16_weights(module: torch.nn.Module, settings: Settings) -> bool:
    """Whether passes read the trained weights rounded to bf16, in which they are then gathered.

    The code of a module that was built in fp32 may rely on that dtype outside autocast, and
    averaged buffers, which lie among those weights, must not be rounded.
    """
    matrices = [p for p in module.parameters() if p.requires_grad and p.dim() > 1]
    half = sum(p.numel() for p in matrices if p.dtype in _HALF_TYPES)
    averaged = averaged_buffers(module, settings)
    return (
        settings["train.compute"] == "bf16"
        and not any(name in averaged for name, _ in module.named_buffers())
        and half > _HALF_SHARE_MIN * sum(p.numel() for p in matrices)
    )


@dataclass
class Entry:
    name: str
    kind: str  # "trained", "averaged" or "frozen"
    tensor: torch.Tensor  # the module's parameter, or the fp32 value of an averaged buffer
    offset: int = 0  # frozen elements are counted on from the end of the others
    # If it is stored in bf16 but read in fp32: an alias of `tensor`, and the stored values.
    widened: tuple[torch.Tensor, torch.Tensor] | None = None
    stays: bool = False  # with its owner, under expert parallelism
    balances: Any = None  # the layer of experts, if this averaged buffer is its router's bias

    def refresh(self) -> None:
        """The stored values have changed or arrived. No dispatch mode takes this for a read."""
        if self.widened:
            with torch._C._DisableTorchDispatch():
                self.widened[0].copy_(self.widened[1])


class Weights:
    """`entries` are in the order of the layout: trained, averaged, frozen."""

    def __init__(
        self,
        module: torch.nn.Module,
        averaged: dict[str, torch.Tensor],
        initial: InitialValues,
        settings: Settings,
    ) -> None:
        self._module, self._initial = module, initial
        self._frozen_type = torch.bfloat16 if settings["train.compute"] == "bf16" else torch.float32
        self._is_bf16 = has_bf16_weights(module, settings)
        named = [(name, tensor) for name, tensor in module.named_parameters() if tensor.numel()]
        self.entries = [Entry(name, "trained", p) for name, p in named if p.requires_grad]
        self.trained = self.entries.copy()
        self.averaged = [
            Entry(name, "averaged", b.detach().float().clone()) for name, b in averaged.items()
        ]
        balanced = averaged_buffers(module, settings)
        for entry in self.averaged:
            entry.balances = balanced.get(entry.name)
        self.entries += self.averaged
        self.entries += [Entry(name, "frozen", p) for name, p in named if self._shards_frozen(p)]
        for entry in self.trained:
            self._check_trained(entry)
        layers = experts.layers_of(module)
        self.layers = list(layers.values())
        self.shards, self.degree = settings["cluster.shards"], settings["cluster.expert_parallel"]
        if self.degree:
            experts.take_degree(layers, self.degree, self.shards)
            self._keep_experts()
        self._sources = {index: entry.tensor.data for index, entry in enumerate(self.entries)}
        self._computed: dict[int, torch.Tensor] = {}
        self._storages: list[torch.UntypedStorage] = []

    def _keep_experts(self) -> None:
        """Compiled code needs ordinary weights, so its experts are gathered."""
        compiled = {part for m in self._module.modules() if is_compiled(m) for part in m.modules()}
        staying = {w for m in self.layers if m not in compiled for w in experts.weights_of(m)}
        for entry in self.entries:
            entry.stays = self.degree > 1 and entry.tensor in staying

    def layout(self) -> dict[str, Any]:
        rows = [
            {
                "name": entry.name,
                "kind": entry.kind if entry.balances is None else "balanced",
                "shape": list(entry.tensor.shape),
                "stays_with_owner": entry.stays,
            }
            for entry in self.entries
        ]
        counts = [layer.num_experts for layer in self.layers]
        return {"parameters": rows, "bf16_weights": self._is_bf16, "experts": counts}

    def place(self, place: Any, device: torch.device) -> None:
        """Points each entry at its address in a TesonPlace, and moves all else to the device."""
        for index, entry in enumerate(self.entries):
            entry.offset = place.offsets[index]
            stored = self._point(entry, place.addresses[index], device)
            place.stored[index] = stored.untyped_storage()._cdata
            self._storages.append(entry.tensor.untyped_storage())
            place.storages[index] = self._storages[-1]._cdata
        placed = {id(entry.tensor) for entry in self.entries}
        for tensor in (*self._module.parameters(), *self._module.buffers()):
            if id(tensor) in placed:
                continue
            values = self._initial.values(tensor.data)
            if values.dtype in _HALF_TYPES:
                values = values.to(torch.bfloat16 if self._stays_half(values) else torch.float32)
            tensor.data = values.to(device)

    def _point(self, entry: Entry, address: int, device: torch.device) -> torch.Tensor:
        tensor = entry.tensor
        dtype = torch.bfloat16 if self._is_bf16 else torch.float32
        dtype = self._frozen_type if entry.kind == "frozen" else dtype
        read = stored = tensor_at(address, tensor.numel(), dtype, device).view(tensor.shape)
        if self._is_bf16 and entry.kind != "frozen" and not self._stays_half(tensor):
            read = torch.empty_like(stored, dtype=torch.float32)
            entry.widened = read, stored
        tensor.data = read
        return stored

    def _stays_half(self, tensor: torch.Tensor) -> bool:
        return self._is_bf16 and tensor.dim() > 1 and tensor.dtype in _HALF_TYPES

    def draw(self, index: int, first: int, into: torch.Tensor) -> None:
        """Writes the initial values of an entry, from its element `first` on."""
        source = self._sources[index]
        stored = self._initial.file_range(source)
        if stored is not None:
            place, dtype = stored
            data = place.after(first * dtype.itemsize).read(len(into) * dtype.itemsize)
            into.copy_(data.view(dtype))
            return
        # A large tensor is drawn in chunks, but computed only once.
        values = self._computed.pop(index, None)
        self._computed.clear()
        if values is None:
            values = self._initial.values(source).flatten()
        into.copy_(values[first : first + len(into)])
        if first + len(into) < len(values):
            self._computed[index] = values

    def check_in_place(self) -> None:
        for entry, storage in zip(self.entries, self._storages):
            if entry.tensor.untyped_storage()._cdata != storage._cdata:
                raise RuntimeError(
                    f"the forward pass has replaced the memory of {entry.name}, so updates would "
                    "not reach it; do not assign to its .data or call flatten_parameters()"
                )

    def forget_initial(self, keep_frozen: bool) -> None:
        """If the module still reads a parameter's old memory, its loss is NaN from now on."""
        gone = [i for i in self._sources if not keep_frozen or self.entries[i].kind != "frozen"]
        places = [
            (weakref.ref(t.untyped_storage()), t.dtype, (t.storage_offset(), t.shape, t.stride()))
            for t in map(self._sources.pop, gone)
        ]
        self._computed.clear()
        for reference, dtype, geometry in places:
            storage: Any = reference()
            if storage is not None:
                old = torch.empty(0, dtype=dtype, device=storage.device)
                old.set_(storage, *geometry).fill_(float("nan"))

    def _shards_frozen(self, tensor: torch.Tensor) -> bool:
        """Norm weights and biases stay whole in fp32, which some kernels need under autocast."""
        return (
            not tensor.requires_grad
            and type(tensor.data) is torch.Tensor
            and tensor.layout == torch.strided
            and tensor.dtype in (torch.float32, *_HALF_TYPES)
            and tensor.dim() > 1
        )

    def _check_trained(self, entry: Entry) -> None:
        tensor = entry.tensor
        if tensor.dtype not in (torch.float32, *_HALF_TYPES) or tensor.is_meta:
            raise TypeError(
                f"parameter {entry.name} is {tensor.dtype} on {tensor.device}, expected fp32, bf16 "
                "or fp16 values; build the module on the CPU"
            )
