"""Takes back and merges the running statistics of BatchNorm and InstanceNorm layers.

A model may have hundreds of these small buffers. They travel as one tensor for each dtype, and are
merged with a few calls for all layers.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.instancenorm import _InstanceNorm

KEYS = "running_mean", "running_var", "num_batches_tracked"


class NormStatistics:
    """The statistics of some layers, as a list with the three buffers of `KEYS` for each layer."""

    def __init__(self, norms: Iterable[Any]) -> None:
        tracking = [each for each in norms if each.track_running_stats and _has_statistics(each)]
        # Layers that share a buffer are left to the general handling of changed buffers.
        users = Counter(id(norm._buffers[key]) for norm in tracking for key in KEYS)
        self._norms = [x for x in tracking if all(users[id(x._buffers[k])] == 1 for k in KEYS)]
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

    @contextmanager
    def counting(self) -> Iterator[None]:
        """InstanceNorm does not count its passes, so this does it for the length of an item."""
        with ExitStack() as hooks:
            for norm in self._norms:
                if isinstance(norm, _InstanceNorm):
                    hooks.enter_context(norm.register_forward_hook(_count_pass))
            yield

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
            new[3 * index : 3 * index + 3] = [values[key] for key in KEYS]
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
            passes = after - before  # A subclass may update its statistics without counting.
            own = 3 * number, 3 * number + 1
            has_moved = any(distances[2 * number : 2 * number + 2])  # An infinity gives a NaN here.
            if not (passes or (has_moved and not all(torch.equal(old[i], new[i]) for i in own))):
                continue
            for index in own:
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
        counted = [not isinstance(each, _InstanceNorm) for each in self._norms]
        additions = [(after - before) * keeps for before, after, keeps in zip(*counts[:2], counted)]
        torch._foreach_add_(buffers[2::3], additions)


def _count_pass(norm: Any, *_: object) -> None:
    norm.num_batches_tracked += norm.training


def _numbers(scalars: Iterable[Tensor]) -> list[Any]:
    """Reads tensors with one synchronization, if they are on one device."""
    tensors = list(scalars)
    return torch.stack([each.to(tensors[0].device) for each in tensors]).tolist()


def _has_statistics(norm: torch.nn.Module) -> bool:
    """Whether the layer has the buffers of torch's own layers: two vectors and a count."""
    return [getattr(norm._buffers.get(key), "ndim", None) for key in KEYS] == [1, 1, 0]
