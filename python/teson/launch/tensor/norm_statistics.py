"""Takes back and merges the running statistics of BatchNorm and InstanceNorm layers.

A model may have hundreds of these small buffers. They travel as one tensor for each dtype, and are
merged with a few calls for all layers.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

KEYS = "running_mean", "running_var", "num_batches_tracked"


class NormStatistics:
    """The statistics of some layers, as a list with the buffers of `KEYS` for each layer."""

    def __init__(self, norms: Iterable[Any]) -> None:
        tracking = (each for each in norms if each.track_running_stats)
        self._norms = [each for each in tracking if _has_statistics(each)]
        groups = defaultdict(list)
        for index, buffer in enumerate(self.buffers()):
            groups[buffer.dtype, buffer.device, buffer.ndim].append(index)
        self._groups = list(groups.values())

    def buffers(self) -> list[Tensor]:
        return [norm._buffers[key] for norm in self._norms for key in KEYS]

    def pack(self) -> list[Tensor]:
        """Returns a copy of the present statistics."""
        buffers = self.buffers()
        members = ([buffers[index] for index in group] for group in self._groups)
        return [torch.cat(each) if each[0].ndim else torch.stack(each) for each in members]

    def _unpack(self, packed: list[Tensor]) -> list[Tensor]:
        values = self.buffers()
        for group, flat in zip(self._groups, packed):
            first = values[group[0]]
            flat = flat.to(first.device)
            sizes = [values[index].numel() for index in group]
            parts = torch.split(flat, sizes) if first.ndim else flat.unbind()
            for index, part in zip(group, parts):
                values[index] = part
        return values

    def take_back(self, old: list[Tensor]) -> list[Tensor] | None:
        """Restores a result of `pack`. Returns the statistics that it replaces, if they differ."""
        new = self.pack()
        if all(map(torch.equal, new, old)):
            return None
        torch._foreach_copy_(self.buffers(), self._unpack(old))
        return new

    def merge(self, by_item: list[Any]) -> None:
        """Applies each item's update in turn. All items have begun with the present statistics."""
        if not by_item:
            return
        old = self._unpack(self.pack())
        for result in by_item:
            is_stored = isinstance(result, dict)  # Stored results have the changed layers by index.
            self._add(old, self._from_layers(result, old) if is_stored else self._unpack(result))

    def _from_layers(self, layers: dict[int, dict[str, Tensor]], old: list[Tensor]) -> list[Tensor]:
        new = old.copy()
        for index, values in layers.items():
            new[len(KEYS) * index : len(KEYS) * (index + 1)] = [values[key] for key in KEYS]
        return new

    def _add(self, old: list[Tensor], new: list[Tensor]) -> None:
        """Applies the update from `old` to `new` on top of the earlier items' updates."""
        buffers = self.buffers()
        counts = [_numbers(each[2::3]) for each in (old, new, buffers)]
        moments = [index for index in range(len(old)) if index % 3 != 2]
        moves = torch._foreach_sub([new[i] for i in moments], [old[i] for i in moments])
        distances = _numbers(torch._foreach_norm(moves, math.inf))
        decays = {}
        for number, (norm, before, after, tracked) in enumerate(zip(self._norms, *counts)):
            passes = after - before  # InstanceNorm does not count its passes.
            if not (passes or any(distances[2 * number : 2 * number + 2])):
                continue
            for index in (3 * number, 3 * number + 1):
                if norm.momentum is None:
                    added = new[index] * after - old[index] * before
                    buffers[index].copy_((buffers[index] * tracked + added) / (tracked + passes))
                else:
                    decays[index] = (1 - norm.momentum) ** max(passes, 1)
        if decays:
            targets, olds, news = ([each[i] for i in decays] for each in (buffers, old, new))
            torch._foreach_sub_(targets, olds)
            torch._foreach_mul_(targets, list(decays.values()))
            torch._foreach_add_(targets, news)
        torch._foreach_add_(buffers[2::3], [after - before for before, after in zip(*counts[:2])])


def _numbers(scalars: Iterable[Tensor]) -> list[Any]:
    """Reads tensors with one synchronization, if they are on one device."""
    tensors = list(scalars)
    return torch.stack([each.to(tensors[0].device) for each in tensors]).tolist()


def _has_statistics(norm: torch.nn.Module) -> bool:
    return all(norm._buffers.get(key) is not None for key in KEYS)
