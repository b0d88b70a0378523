"""Reads which policy a model of PEFT computes: with its active adapters, and with no others."""

from __future__ import annotations

import importlib
import sys
from typing import Any, NamedTuple

import torch

from teson.launch.serving.worker import full_tensor

from .tensors import State, is_extra


class Source(NamedTuple):
    """What one tensor of a merged model is made of."""

    tensor: torch.Tensor
    additions: tuple[tuple[Any, str], ...] = ()  # LoRA's layers, each with an adapter's name
    is_adapted: bool = False  # whether it may differ from the base model's, even if it is frozen

    @torch.no_grad()
    def whole(self) -> torch.Tensor:
        """Gathers the tensor, and adds as PEFT's `merge` does, but to a copy."""
        weight = full_tensor(self.tensor).detach()
        for layer, adapter in self.additions:
            weight = weight.clone().add_(full_tensor(layer.get_delta_weight(adapter)))
        return weight


def _wrappers_in(module: torch.nn.Module) -> dict[str, Any]:
    """Returns by path the modules of PEFT that stand in the place of a base model's layer."""
    if "peft" not in sys.modules:
        return {}
    layer = importlib.import_module("peft.tuners.tuners_utils").BaseTunerLayer
    copies = importlib.import_module("peft.utils.other").AuxiliaryTrainingWrapper
    modules = module.named_modules(remove_duplicate=False)
    return {path: each for path, each in modules if isinstance(each, (layer, copies))}


def _applied_by(wrapper: Any) -> list[str]:
    """Returns the adapters that a forward pass adds to the wrapped layer's own weights."""
    if wrapper.disable_adapters or wrapper.merged_adapters:
        return []
    return list(wrapper.active_adapters)


def in_use(module: torch.nn.Module) -> tuple[tuple[str, str], ...]:
    """Describes, by layer, what decides the policy of a model of PEFT besides its tensors."""
    found = []
    for path, wrapper in _wrappers_in(module).items():
        scales = vars(wrapper).get("scaling")
        scales = scales if isinstance(scales, dict) else {}
        names = (f"{x!r} at scale {scales.get(x, 1):.12g}" for x in _applied_by(wrapper))
        found.append((path, " and ".join(names) or "no adapter"))
    return tuple(found)


def _active_in(module: Any) -> list[str]:
    if not hasattr(module, "peft_config"):
        raise TypeError(f"pull_weights: lora needs a model of PEFT, found {type(module).__name__}")
    active = module.active_adapters
    return list(active() if callable(active) else active)  # transformers has a method.


def base_model(module: Any) -> torch.nn.Module:
    """Returns the model into which the adapters merge. Raises ValueError if they cannot."""
    for name in _active_in(module):
        config = module.peft_config[name]
        if not isinstance(config, importlib.import_module("peft").LoraConfig):
            raise ValueError(
                f"pull_weights merges only LoRA, but the adapter {name!r} has a "
                f"{type(config).__name__}; use lora='apart'"
            )
    base: torch.nn.Module = module.get_base_model() if hasattr(module, "get_base_model") else module
    return base


def _child_in_use(wrapper: Any) -> str:
    """Returns the path within a wrapper of the module that stands for the base model's layer."""
    if hasattr(wrapper, "token_adapter"):
        return "token_adapter"
    if not hasattr(wrapper, "modules_to_save"):
        return "base_layer"
    copies = [each for each in _applied_by(wrapper) if each in wrapper.modules_to_save]
    return f"modules_to_save.{copies[0]}" if copies else "original_module"


def _base_name(key: str, wrappers: dict[str, Any]) -> tuple[str | None, list[str]]:
    """Returns an entry's name in the base model, and the paths of the wrappers around it.

    The name is None for an entry that only an adapter has, or that the policy does not use."""
    name = path = key
    paths = []
    while path := path.rpartition(".")[0]:
        if path in wrappers:
            child = f"{path}.{_child_in_use(wrappers[path])}."
            if not name.startswith(child):
                return None, []
            name = f"{path}.{name.removeprefix(child)}"
            paths.append(path)
    return name, paths


def _additions_of(path: str, wrapper: Any) -> list[tuple[Any, str]]:
    """Returns what a wrapper adds to its weight. Raises ValueError if it does anything else."""
    if hasattr(wrapper, "modules_to_save"):
        return []
    is_plain = hasattr(wrapper, "lora_A") and not wrapper.lora_variant
    # A disabled layer takes its merged adapters out of its weight only in its next forward pass.
    is_stale = wrapper.disable_adapters and wrapper.merged_adapters
    if not is_plain or is_stale or any(wrapper.lora_bias.values()):
        raise ValueError(f"pull_weights merges only plain LoRA, unlike `{path}`; use lora='apart'")
    own = {*wrapper.lora_A, *wrapper.lora_embedding_A}
    return [(wrapper, each) for each in _applied_by(wrapper) if each in own]


def merged(base: torch.nn.Module, state: State) -> State:
    """Returns the state of the `base_model` with its adapters merged, with Sources for tensors."""
    wrappers = _wrappers_in(base)
    left = {path: _additions_of(path, wrapper) for path, wrapper in wrappers.items()}
    found: State = {}
    for key, value in state.items():
        name, paths = _base_name(key, wrappers)
        if name is None:
            continue
        if is_extra(key, value):
            found[name] = value
            continue
        additions = []
        for path in paths:
            weight = vars(wrappers[path]).get("parameter_name", "weight")
            if key.removeprefix(path).replace(".base_layer", "") == f".{weight}":
                additions += left.pop(path, [])
        if additions and (value.element_size() == 1 or not value.is_floating_point()):
            raise ValueError("pull_weights cannot merge into a quantized model; use lora='apart'")
        found[name] = Source(value, tuple(additions), is_adapted=bool(paths))
    for path, additions in left.items():
        if additions:
            raise ValueError(
                f"pull_weights finds no weight to merge `{path}` into; use lora='apart'"
            )
    return found


def apart(module: Any, state: State) -> State:
    """Returns the active adapter's file. Raises ValueError unless that is all of the policy."""
    active = _active_in(module)
    wrappers = _wrappers_in(module)
    used = {*active, *(name for each in wrappers.values() for name in each.merged_adapters)}
    if any(each.disable_adapters for each in wrappers.values()):
        used = set()
    if len(used) != 1 or not active:
        raise ValueError(
            f"pull_weights: lora='apart' gives one adapter, but the learner uses {sorted(used)}; "
            "use lora='merged'"
        )
    tensors: State = importlib.import_module("peft").get_peft_model_state_dict(
        module, state_dict=state, adapter_name=active[0], save_embedding_layers=False
    )
    in_file = set(map(id, tensors.values()))
    prompts = getattr(module, "prompt_encoder", torch.nn.Module())  # A file has their results.
    in_file.update(map(id, prompts.parameters()))
    for key, value in state.items():
        may_change = value is not None and (is_extra(key, value) or value.requires_grad)
        if may_change and id(value) not in in_file and _base_name(key, wrappers)[0]:
            raise ValueError(
                f"pull_weights: `{key}` is trained or is extra state, but lora='apart' gives only "
                "the adapter; add its module to modules_to_save, or use lora='merged'"
            )
    return {key: x if is_extra(key, x) else Source(x, (), True) for key, x in tensors.items()}
