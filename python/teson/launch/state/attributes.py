"""Saves and restores the attributes of trainers and callbacks, which have no `state_dict`."""

from __future__ import annotations

from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch

from teson.launch import NamedObjects, Refusal

from .model_index import tensors_of
from .registry import GENERATORS, StateRegistry, load_state, state_of
from .values import MODEL_PARTS, is_data, restore
from .variables import Variable, is_user_object, walk

NOT_STATE = ("train_dataset", "eval_dataset", "data_collator", "_teson")
_DEPTH_MAX = 3
_VARIABLES_MAX = 2000
# Objects of these types are kept under their own names, or rebuilt from the script's arguments.
_KEPT_OTHERWISE = (
    torch.nn.Module,
    torch.optim.Optimizer,
    torch.optim.lr_scheduler.LRScheduler,
    torch.utils.data.Dataset,
    torch.utils.data.DataLoader,
)

# Each attribute's name maps to a kind ("data", "state", "helper" or "object") and a saved value.
Attributes = dict[str, tuple[str, Any]]


def _is_helper(value: object) -> bool:
    """Whether `value` is one of the script's own objects, whose attributes are saved too."""
    if not is_user_object(value):
        return False
    # The value is a trainer or a configuration.
    if hasattr(value, "callback_handler") or hasattr(value, "to_dict"):
        return False
    return hasattr(value, "__dict__") and type(value) is not Namespace


def _entries(owner: object) -> Any:
    return getattr(owner, "__dict__", owner if isinstance(owner, dict) else {})


def attributes_of(
    owner: object, is_rebuilt: Callable[[object], bool], depth: int = 1
) -> Attributes:
    """Returns the attributes that can be saved, and leaves out the rest. Data is not copied.

    Values for which `is_rebuilt` is true are left out too, since a restarted worker builds them."""
    found: Attributes = {}
    for name, value in _entries(owner).items():
        if name in NOT_STATE or is_rebuilt(value):
            continue
        if isinstance(value, _KEPT_OTHERWISE):
            if hasattr(type(value), "state_dict"):
                found[name] = "object", None
        elif is_data(value):
            found[name] = "data", value
        elif isinstance(value, GENERATORS) or hasattr(type(value), "load_state_dict"):
            found[name] = "state", state_of(value)
        elif depth < _DEPTH_MAX and _is_helper(value):
            found[name] = "helper", attributes_of(value, is_rebuilt, depth + 1)
    return found


def unkept_attributes(
    owner: object, kinds: tuple[type, ...], registry: StateRegistry
) -> NamedObjects:
    """Returns the attributes of these kinds, also within containers, that are not kept yet."""
    known: set[object] = {*registry.parts(), *map(id, registry.tensors())}
    found = {}
    roots = [Variable(f"self.{name}", value) for name, value in vars(owner).items()]
    for path, value, *_ in walk(roots, _VARIABLES_MAX, lambda _: False, enters_code=False):
        if not isinstance(value, kinds):
            continue
        parts = tensors_of(value).values() if isinstance(value, MODEL_PARTS) else [value]
        if not known.issuperset(map(id, parts)):
            known.update(map(id, parts))
            found[path] = value
    return found


def load_attributes(owner: object, attributes: Attributes) -> None:
    """Restores a result of `attributes_of`. Raises Refusal if an object to load into is missing."""
    # A flag may say that the training has made an object, such as an averaged model, which this
    # worker lacks. Such a flag is not loaded, and the census warns of the flag and the object.
    objects = (name for name, (kind, _) in attributes.items() if kind == "object")
    lacks_object = any(_entries(owner).get(name) is None for name in objects)
    for name, (kind, saved) in attributes.items():
        if kind == "object" or (lacks_object and saved is True):
            continue
        present = owner[name] if isinstance(owner, defaultdict) else _entries(owner).get(name)
        if kind == "data":
            _entries(owner)[name] = restore(present, saved)
        elif present is None:
            raise Refusal(
                f"{type(owner).__name__}.{name} was made during the training, so a new worker "
                "has nothing to load its state into; make it before the first step"
            )
        elif kind == "state":
            load_state(present, saved)
        else:
            load_attributes(present, saved)
