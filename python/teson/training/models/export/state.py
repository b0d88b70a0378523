"""The tensors of a module that a run holds in flat storage, and the files with their values."""

from __future__ import annotations

import json
import os
import pathlib
import struct
from dataclasses import dataclass
from typing import Any, BinaryIO

import torch

from teson.common.mapped_file import FileRange, bytes_of, weight_files
from teson.common.settings import Settings
from teson.moe import experts
from teson.moe.routing import averaged_buffers
from teson.training.models.deferred import InitialValues

from .program import Unsupported

_STORED_TYPES = {torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}


@dataclass(frozen=True)
class Entry:
    name: str
    kind: str  # "trained", "frozen" or "averaged"
    tensor: torch.Tensor  # the module's own
    initial: torch.Tensor  # for InitialValues
    experts_per_token: int = 0  # if it is of fused experts

    def describe(self) -> dict[str, Any]:
        row = {"name": self.name, "kind": self.kind, "shape": list(self.tensor.shape)}
        return row | (
            {"experts_per_token": self.experts_per_token} if self.experts_per_token else {}
        )


class State:
    """Entries are in the order of the hooks route's checkpoints, so a run can change its route."""

    def __init__(self, module: torch.nn.Module, initial: InitialValues, settings: Settings) -> None:
        self.dtype = torch.bfloat16 if settings["train.compute"] == "bf16" else torch.float32
        self._module, self._initial = module, initial
        layers = experts.layers_of(module)
        if degree := settings.get("cluster.expert_parallel"):
            experts.take_degree(layers, degree, settings["cluster.shards"])
        active = {
            w: experts.experts_per_token(m) for m in layers.values() for w in experts.weights_of(m)
        }
        self.entries = [
            Entry(name, "trained" if p.requires_grad else "frozen", p, p.data, active.get(p, 0))
            for name, p in module.named_parameters()
            if p.is_floating_point() and p.numel()
        ]
        averaged = averaged_buffers(module, settings)
        self.entries += [
            Entry(name, "averaged", tensor, tensor.data.float())
            for name, tensor in module.named_buffers()
            if name in averaged
        ]
        self._indices = {id(entry.tensor): index for index, entry in enumerate(self.entries)}
        self._storages = {entry.initial.untyped_storage()._cdata for entry in self.entries}

    def index_of(self, tensor: torch.Tensor) -> int | None:
        return self._indices.get(id(tensor))

    def values(self, entry: Entry) -> torch.Tensor:
        return self._initial.values(entry.initial)

    def is_view_of_parameter(self, tensor: torch.Tensor) -> bool:
        return tensor.untyped_storage()._cdata in self._storages

    def shared_memory(self) -> tuple[str, str] | None:
        """Two parameters that overlap. In flat storage each would get memory of its own."""
        trained = [e for e in self.entries if e.kind == "trained" and e.initial.is_contiguous()]
        trained.sort(key=lambda entry: entry.initial.data_ptr())
        for first, second in zip(trained, trained[1:]):
            if 0 < second.initial.data_ptr() < first.initial.data_ptr() + first.initial.nbytes:
                return first.name, second.name
        return None

    def cast(self) -> None:
        """Gives the module tensors like those that a graph reads. They have no values."""
        for entry in self.entries:
            tensor = entry.initial
            if tensor.dtype not in _STORED_TYPES or tensor.device.type != "cpu":
                raise Unsupported(f"{entry.name} is {tensor.dtype} on {tensor.device}")
            if type(tensor) is not torch.Tensor or tensor.layout != torch.strided:
                raise Unsupported(f"{entry.name} is no dense tensor")
        for entry in self.entries:
            if entry.tensor.is_floating_point():
                dtype = torch.float32 if entry.kind == "averaged" else self.dtype
                entry.tensor.data = torch.empty(entry.tensor.shape, dtype=dtype)
        for tensor in self._module.parameters():
            if self.index_of(tensor) is None:
                tensor.data = self._initial.values(tensor)
        for tensor in self._module.buffers():
            if tensor.dtype in (torch.float16, torch.bfloat16):
                tensor.data = tensor.data.to(self.dtype)

    def locate(self, base: str) -> list[dict[str, Any]]:
        """The table of model.json. What is unchanged in the base model's files stays there."""
        names = _stored_tensors(pathlib.Path(base)) if base else {}
        table = []
        for entry in self.entries:
            row = entry.describe()
            place = self._initial.file_range(entry.initial)
            name, size = names.get(place[0], ("", 0)) if place else ("", 0)
            if place and size == entry.initial.numel() * place[1].itemsize:
                row["base"] = name
            table.append(row)
        return table

    def write(self, table: list[dict[str, Any]], file: BinaryIO) -> None:
        """Writes all other tensors as safetensors, holding one at a time."""
        entries = [entry for entry, row in zip(self.entries, table) if "base" not in row]
        header, end = {}, 0
        for entry in entries:
            tensor = entry.initial
            header[entry.name] = {
                "dtype": _STORED_TYPES[tensor.dtype],
                "shape": list(tensor.shape),
                "data_offsets": [end, end := end + tensor.nbytes],
            }
        text = json.dumps(header).encode()
        file.write(struct.pack("<Q", len(text)) + text)
        for entry in entries:
            values = self.values(entry).contiguous()
            file.write(bytes_of(values))


def _stored_tensors(folder: pathlib.Path) -> dict[FileRange, tuple[str, int]]:
    """The names and sizes of the tensors that weights::TensorFiles finds in a folder."""
    found = {}
    for path in filter(os.path.exists, map(os.path.realpath, weight_files(folder))):
        with open(path, "rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            header = json.loads(file.read(length))
        header.pop("__metadata__", None)
        for name, tensor in header.items():
            begin, end = tensor["data_offsets"]
            found[FileRange(path, 8 + length + begin)] = (name, end - begin)
    return found
