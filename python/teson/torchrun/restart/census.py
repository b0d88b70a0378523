"""Samples all modules and learning rate schedulers of the process, whatever refers to them."""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any, TypedDict

from teson.common.dependency import Original
from teson.torchrun import patches, sampling

optimizers = weakref.WeakSet[Any]()  # steps.py adds them.
_instances = weakref.WeakValueDictionary[int, Any]()  # by id, since a module may define __eq__


class Census(TypedDict):
    # The digests of the outermost modules, by their class and a hash of their shapes.
    modules: dict[str, list[int]]
    schedule: int  # the highest count of any scheduler


def install() -> None:
    """Notes each new module and scheduler. Copies and unpickled modules skip `__init__`."""
    import torch

    def note(plain: Original, self: object, /, *args: Any, **keywords: Any) -> None:
        plain(self, *args, **keywords)
        if not torch.compiler.is_compiling():
            _instances[id(self)] = self

    patches.CENSUS.wrap("torch.nn:Module.__init__")(note)
    patches.CENSUS.wrap("torch.nn:Module.__setstate__")(note)
    patches.CENSUS.wrap("torch.optim.lr_scheduler:LRScheduler.__init__")(note)
    patches.CENSUS.wrap("torch.optim.lr_scheduler:ReduceLROnPlateau.__init__")(note)


def take_census() -> Census:
    import torch

    every = [reference() for reference in _instances.valuerefs()]
    found = [each for each in every if isinstance(each, torch.nn.Module)]
    children = {id(child) for each in found for child in each.children()}
    modules: dict[str, list[int]] = {}
    for root in (each for each in found if id(each) not in children):
        # `state_dict()` may start a collective. Buffers that it leaves out are caches.
        buffers = (
            buffer
            for part in root.modules()
            for name, buffer in part.named_buffers(recurse=False)
            if name not in part._non_persistent_buffers_set
        )
        tensors = list(sampling.local_shards([*root.parameters(), *buffers]))
        kind = f"{type(root).__name__} {sampling.short_digest([each.shape for each in tensors])}"
        modules.setdefault(kind, []).append(sampling.digest(sampling.sample(tensors)))
    schedulers = (each for each in every if not isinstance(each, torch.nn.Module))
    counts = (int(getattr(each, "last_epoch", 0)) for each in schedulers)
    return Census(modules=modules, schedule=max(counts, default=0))


def addresses_of_weights() -> set[int]:
    """Returns where the memory of each parameter, buffer and optimizer state begins."""
    # Megatron's modules have a list named `buffers`.
    parameters = (x for each in _modules() for _, x in each.named_parameters(recurse=False))
    buffers = (x for each in _modules() for _, x in each.named_buffers(recurse=False))
    states = (state for each in optimizers for state in each.state.values())
    tensors = (*parameters, *buffers, *(x for state in states for x in sampling.leaves(state)))
    return {each.untyped_storage().data_ptr() for each in sampling.local_shards(tensors)}


def is_copy(module: Any) -> bool:
    """Whether another module has other parameters of the same shapes, as the best model so far."""
    own = list(module.parameters())
    others = (list(each.parameters()) for each in _modules())
    alike = (x for x in others if [each.shape for each in x] == [each.shape for each in own])
    return bool(own) and any(each[0] is not own[0] for each in alike)


def _modules() -> list[Any]:
    return [each for each in list(_instances.values()) if hasattr(each, "parameters")]


def lost_module(earlier: list[Census], now: Census) -> str:
    """Names a module that is as in none of the `earlier` censuses, or "".

    A module that exists only on one side, such as a copy that was made for the save, is no loss.
    """
    for kind, digests in now["modules"].items():
        saved = (Counter(each["modules"].get(kind, [])) for each in earlier)
        if all(each - Counter(digests) and Counter(digests) - each for each in saved):
            return f"a module of the class {kind.split()[0]}"
    return ""
