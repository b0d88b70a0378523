"""Reads the script states of every release (docs/formats/checkpoint.md).

`migrate` gives a stored state today's keys, so that other code knows only today's format.
"""

from __future__ import annotations

from typing import Any

import torch

from teson.launch import NamedObjects
from teson.launch.state.originals import OriginalTensors
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import ValueReader, restore_entries
from teson.launch.tensor.sharded_tensor import owner_of

FORMAT = 5
_FIRST_WITH_PLACED_SEEDS = 2  # Before this version, a Trainer's batches had other seeds.
_FIRST_WITH_TODAYS_ROUNDING = 4  # Before it, bf16 activations and compiled graphs differed.


def migrate(saved: ValueReader, registry: StateRegistry) -> None:
    """Completes the skeleton in place. Raises ValueError for a later release's format."""
    state = saved.skeleton
    if state["format"] > FORMAT:
        raise ValueError("a later release of Tesón has saved this state; use that release")
    version = state.setdefault("version", int(state.get("rounds_embeddings", 0)))
    if "is_repeatable" not in state:
        state["is_repeatable"] = version >= _FIRST_WITH_TODAYS_ROUNDING
        if version < _FIRST_WITH_PLACED_SEEDS and "trainer" in state["kept"]:
            state["value"] = None
    if "slices_matrices" not in state:
        saved.has_other_owners |= any(type(owner_of(each)) is tuple for each in registry.tensors())

    # With 0 workers, a run keeps the batch size that its script gives.
    state.setdefault("workers", 0)
    state.setdefault("broadcasts", 0)
    state.setdefault("expert_parallel", 1)
    for name in ("accelerators", "dealing", "dealt", "files", "settings", "sources", "structure"):
        state.setdefault(name, {})
    if surroundings := state.setdefault("surroundings", None):
        census = surroundings.setdefault("census", None)  # Format 2 has none.
        if census and census.pop("has_tokens", False):  # Tokens were listed among the lost values.
            census["private"] = census["lost"]
            census["lost"] = []
        rules = surroundings.get("effects", [{}])[0]
        surroundings.setdefault("sums", [path for path in rules if rules[path][:1] == ["sum"]])
        surroundings.setdefault("streaks", surroundings.get("order", [{}])[-1])
        surroundings.setdefault("batch_makers", {})
        surroundings.setdefault("meters", {})
        for name in ("addresses", "bindings", "offsets"):
            surroundings.setdefault(name, [])


def load_changed(attributes: NamedObjects, changes: Any) -> None:
    """Restores the attributes that release 0.3 has saved. The census saves them now."""
    originals = OriginalTensors()
    originals.note(attributes)
    if changes:
        restore_entries(attributes, originals.fill(*changes))


def load_kept(saved: ValueReader, registry: StateRegistry) -> None:
    """Calls `registry.load`, and restores what formats 1 and 2 have among the kept objects."""
    kept = dict(saved.skeleton["kept"])
    structure = saved.skeleton["structure"]
    for name in kept.keys() & registry.loaders.keys():  # Today, a loader is among the sources.
        registry.loaders[name].load_state_dict(saved.load(kept.pop(name)))
    registry.load(kept, structure, saved)

    # Today, the census has the attributes of modules.
    for name, root in registry.of_type(torch.nn.Module).items():
        for path, changes in saved.load(structure.get(name, {})).items():
            module = root.get_submodule(path)
            values = vars(module) | module._buffers
            load_changed(values, changes)
            for key in changes[0]:
                setattr(module, key, values[key])
