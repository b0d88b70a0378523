"""Samples all modules and learning rate schedulers of the process, whatever refers to them."""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any, TypedDict

from teson.common.dependency import Original
from teson.torchrun import patches, sampling
from teson.torchrun.restart import variables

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


def tensors_in_variables() -> dict[str, int]:
    """Returns a digest of each dict or list of weights in the script's variables, as of an EMA."""
    import torch

    digests = {}
    for frame, own in variables.of_script():
        for name, value in list(own.items()):
            if isinstance(value, dict | list):
                parts = value.values() if isinstance(value, dict) else value
                if parts and all(isinstance(each, torch.Tensor) for each in parts):
                    tensors = list(sampling.local_shards(list(parts)))
                    if _are_like_weights(tensors):
                        key = f"`{name}` in {frame.f_code.co_name}"
                        digests[key] = sampling.digest(sampling.sample(tensors))
    return digests


def _are_like_weights(tensors: list[Any]) -> bool:
    """A batch or a list of losses has other shapes than the modules' parameters."""
    modules = (x for x in list(_instances.values()) if hasattr(x, "parameters"))
    parameters = [each for module in modules for each in module.parameters(recurse=False)]
    shapes = {each.shape for each in sampling.local_shards(parameters)}
    return len(shapes.intersection(each.shape for each in tensors)) > 1


def lost_module(earlier: list[Census], now: Census) -> str:
    """Names a module that is as in none of the `earlier` censuses, or "".

    A module that exists only on one side, such as a copy that was made for the save, is no loss.
    """
    for kind, digests in now["modules"].items():
        saved = (Counter(each["modules"].get(kind, [])) for each in earlier)
        if all(each - Counter(digests) and Counter(digests) - each for each in saved):
            return f"a module of the class {kind.split()[0]}"
    return ""
