"""Takes back and merges the running statistics of BatchNorm and InstanceNorm layers.

A model may have hundreds of these small buffers. They travel as one tensor for each dtype, and are
merged with a few calls for all layers.
"""

from __future__ import annotations

import math
import operator
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.instancenorm import _InstanceNorm

KEYS = "running_mean", "running_var", "num_batches_tracked"
_DEVICE = operator.attrgetter("device")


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
        befores = tracked = _numbers(old[2::3])
        for result in by_item:
            is_stored = isinstance(result, dict)  # Stored results have the changed layers by index.
            new = self._from_layers(result, old) if is_stored else self._unpack(result)
            tracked = self._add(old, new, befores, tracked)
        counts = self.buffers()[2::3]
        torch._foreach_add_(counts, [now - before for now, before in zip(tracked, befores)])

    def _from_layers(self, layers: dict[int, dict[str, Tensor]], old: list[Tensor]) -> list[Tensor]:
        new = old.copy()
        for index, values in layers.items():
            new[3 * index : 3 * index + 3] = [values[key] for key in KEYS]
        return new

    def _add(
        self, old: list[Tensor], new: list[Tensor], befores: list[int], tracked: list[int]
    ) -> list[int]:
        """Applies the update from `old` to `new` on top of the earlier items' updates.

        The layers' counts are `befores` in `old`, and `tracked` after the earlier items. Returns
        the counts after this item."""
        buffers = self.buffers()
        afters = _numbers(new[2::3])
        # A subclass may update its statistics without counting.
        idle = [number for number, count in enumerate(afters) if count == befores[number]]
        unchanged = _unchanged_layers(idle, old, new)
        decays = {}
        counts = tracked.copy()
        for number, (norm, before, after) in enumerate(zip(self._norms, befores, afters)):
            if number in unchanged:
                continue
            passes = after - before
            for index in (3 * number, 3 * number + 1):
                if norm.momentum is None:
                    total = buffers[index] * tracked[number]
                    added = new[index] * after - old[index] * before
                    buffers[index].copy_((total + added) / (tracked[number] + passes))
                else:
                    decays[index] = (1 - norm.momentum) ** max(passes, 1)
            if not isinstance(norm, _InstanceNorm):
                counts[number] += passes
        if decays:
            targets, olds, news = ([each[i] for i in decays] for each in (buffers, old, new))
            torch._foreach_sub_(targets, olds)
            torch._foreach_mul_(targets, list(decays.values()))
            torch._foreach_add_(targets, news)
        return counts


def _unchanged_layers(layers: list[int], old: list[Tensor], new: list[Tensor]) -> set[int]:
    """Returns those of the `layers` whose mean and variance are equal in `old` and `new`."""
    if not layers:
        return set()
    moments = [3 * number + offset for number in layers for offset in (0, 1)]
    moves = torch._foreach_sub([new[i] for i in moments], [old[i] for i in moments])
    distances = _numbers(torch._foreach_norm(moves, math.inf))
    # An infinity that has not moved gives a NaN as its distance.
    moved = (i for i, far in zip(moments, distances) if far and not torch.equal(old[i], new[i]))
    return set(layers) - {index // 3 for index in moved}


def _count_pass(norm: Any, *_: object) -> None:
    norm.num_batches_tracked += norm.training


def _numbers(scalars: Iterable[Tensor]) -> list[Any]:
    """Reads tensors with one synchronization, if they are on one device."""
    tensors = list(scalars)
    if len(set(map(_DEVICE, tensors))) > 1:
        tensors = [each.to(tensors[0].device) for each in tensors]
    return torch.stack(tensors).tolist()


def _has_statistics(norm: torch.nn.Module) -> bool:
    """Whether the layer has the buffers of torch's own layers: two vectors and a count."""
    return [getattr(norm._buffers.get(key), "ndim", None) for key in KEYS] == [1, 1, 0]
