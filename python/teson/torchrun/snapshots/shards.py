"""Saves and loads a state dict of DTensors with one file for each rank, and no collective.

torch.distributed.checkpoint would stall all ranks while rank 0 plans every shard of the job. These
files cannot be resharded, so each value is stored with a text that says which shard it is.
"""

from __future__ import annotations

import functools
import zlib
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import _nested_dict, _traverse, state_dict_saver
from torch.distributed.tensor import DTensor


def _locate(name: str, value: Any) -> tuple[int, str, Any]:
    """Returns the rank that writes this rank's shard of a value, its description, and the shard.

    Under HSDP several ranks hold a shard, and the value's name spreads the writing among them.
    """
    writer = torch.distributed.get_rank()
    layout: list[object] = [value.shape, value.dtype] if torch.is_tensor(value) else []
    if isinstance(value, DTensor):
        mesh = value.device_mesh
        if own := mesh.get_coordinate():
            coordinate = tuple(
                zlib.crc32(name.encode()) % size if placement.is_replicate() else index
                for index, size, placement in zip(own, mesh.shape, value.placements)
            )
            writer = int(mesh.mesh[coordinate])
            layout += [mesh.shape, value.placements, coordinate]
        value = value._local_tensor
    return writer, str(layout), value


def save(state: dict[str, Any], folder: Path) -> None:
    """Takes the same `state` as `torch.distributed.checkpoint.save`."""
    # Under DDP, only a joint plan can tell that all ranks hold the same tensors.
    if not any(isinstance(value, DTensor) for value in state.values()):
        state_dict_saver.save(state, checkpoint_id=folder)
        return
    rank = torch.distributed.get_rank()
    values, _ = _nested_dict.flatten_state_dict(state_dict_saver._stateful_to_state_dict(state))
    stored = {}
    for name, value in values.items():
        writer, layout, shard = _locate(name, value)
        if writer == rank:
            stored[name] = layout, shard
    folder.mkdir()
    torch.save(stored, folder / f"rank-{rank}.pt")
    if rank == 0:  # torchtitan recognizes a checkpoint by this file, which we leave empty.
        (folder / ".metadata").touch()


def load(state: dict[str, Any], folder: Path) -> None:
    """Fills nested dicts in place. Raises ValueError if a stored shard is not this rank's."""

    @functools.cache
    def read(rank: int) -> Any:
        return torch.load(folder / f"rank-{rank}.pt", "cpu", mmap=True, weights_only=False)

    values, paths = _nested_dict.flatten_state_dict(state)
    for name, value in values.items():
        writer, layout, shard = _locate(name, value)
        stored_layout, stored = read(writer).get(name, ("nothing", None))
        if stored_layout != layout:
            raise ValueError(f"'{name}' is now {layout}, but rank {writer} stored {stored_layout}")
        if torch.is_tensor(shard):
            shard.detach().copy_(stored)
        else:
            _traverse.set_element(state, paths[name], stored)
