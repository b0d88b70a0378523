"""Gives a module's tensors the names and values that an inference engine loads."""

from __future__ import annotations

import collections
import importlib
import itertools
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from teson.launch.serving.worker import full_tensor, stays_in_fp32

from .protocol import Form
from .tensors import tensors_of

_LAYER = re.compile(r".*?\.\d+\.")  # the beginning of a name, up to its first number


class Weight(NamedTuple):
    name: str
    tensor: torch.Tensor  # whole, in the learner's dtype, and perhaps the parameter's own memory
    is_trained: bool
    keeps_dtype: bool = False  # whatever dtype the generator has asked for


def weights_in(module: Any, form: Form) -> Iterator[Weight]:
    """Gathers one tensor at a time, or with `checkpoint_names` one layer."""
    if form.lora and not hasattr(module, "peft_config"):
        found = type(module).__name__
        raise TypeError(f"pull_weights: lora={form.lora!r} needs a model of PEFT, found {found}")
    if form.lora == "apart":
        peft = importlib.import_module("peft")
        adapter = peft.get_peft_model_state_dict(module, save_embedding_layers=False)
        return (Weight(name, full_tensor(each), True) for name, each in adapter.items())
    if form.lora:
        module = module.get_base_model() if hasattr(module, "get_base_model") else module
    weights = _own_weights(module, form)
    if form.checkpoint_names:
        weights = _with_checkpoint_names(module, weights)
    return (each._replace(keeps_dtype=stays_in_fp32(module, each.name)) for each in weights)


def _own_weights(module: torch.nn.Module, form: Form) -> Iterator[Weight]:
    adapters = _adapters_of(module) if form.lora else {}
    buffers = set(map(id, module.buffers()))
    seen = set()
    for key, tensor in tensors_of(module).items():
        name = _without_peft(key) if form.lora else key
        # A checkpoint has tied weights only once.
        if name is None or (form.checkpoint_names and id(tensor) in seen):
            continue
        seen.add(id(tensor))
        is_trained = tensor.requires_grad or name in adapters
        if is_trained or id(tensor) in buffers or not form.skips_frozen:
            whole = full_tensor(tensor).detach()
            yield Weight(name, _merged(whole, adapters.get(name, [])), is_trained)


def _without_peft(name: str) -> str | None:
    """Returns a tensor's name in the base model, or None if the merged model lacks the tensor."""
    if ".lora_" in name or ".original_module." in name:
        return None
    return re.sub(r"\.base_layer(?=\.)|\.modules_to_save\.[^.]+", "", name)


def _adapters_of(module: torch.nn.Module) -> dict[str, list[Any]]:
    """Returns PEFT's layers, by the name of the base weight to which they add."""
    found = collections.defaultdict(list)
    layer: Any
    for path, layer in module.named_modules():
        if not hasattr(layer, "base_layer"):
            continue
        is_lora = hasattr(layer, "lora_A") and not getattr(layer, "lora_variant", None)
        if not is_lora or any(getattr(layer, "lora_bias", {}).values()):
            raise TypeError(
                f"pull_weights merges only plain LoRA, unlike `{path}`; use lora='apart'"
            )
        name = _without_peft(f"{path}.{getattr(layer, 'parameter_name', 'weight')}")
        found[str(name)].append(layer)
    return found


@torch.no_grad()
def _merged(weight: torch.Tensor, layers: list[Any]) -> torch.Tensor:
    """Adds as PEFT's `merge` does, but to a copy."""
    if layers and (weight.element_size() == 1 or not weight.is_floating_point()):
        raise TypeError("pull_weights cannot merge LoRA into a quantized model; use lora='apart'")
    for layer in (each for each in layers if not (each.merged or each.disable_adapters)):
        for adapter in layer.active_adapters:
            if adapter in layer.lora_A or adapter in layer.lora_embedding_A:
                weight = weight.clone().add_(full_tensor(layer.get_delta_weight(adapter)))
    return weight


def _with_checkpoint_names(module: Any, weights: Iterator[Weight]) -> Iterator[Weight]:
    """Undoes what transformers has renamed or fused on loading, as its `save_pretrained` does."""
    if not hasattr(module, "base_model_prefix") or hasattr(module, "get_base_model"):
        raise TypeError(
            "pull_weights: checkpoint_names needs a model of transformers, or one of PEFT with "
            f"lora='merged'; found {type(module).__name__}"
        )
    if importlib.import_module("transformers").__version__.startswith("4."):
        yield from weights  # That release loads a checkpoint as it is.
        return
    loading = importlib.import_module("transformers.core_model_loading")
    for _, group in itertools.groupby(weights, lambda each: _LAYER.findall(each.name)[:1]):
        layer = list(group)
        is_trained = any(each.is_trained for each in layer)
        tensors = loading.revert_weight_conversion(module, {x.name: x.tensor for x in layer})
        yield from (Weight(name, tensor, is_trained) for name, tensor in tensors.items())
