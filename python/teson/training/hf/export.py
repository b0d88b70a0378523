"""Writes a trained model as a folder that transformers loads, or its adapter for peft."""

from __future__ import annotations

import contextlib
import copy
import itertools
import json
import os
import pathlib
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from teson.common.problems import InputError

from . import inherited, pretrained
from .libraries import need
from .trained import TrainedModel, is_instance

_DTYPES = {"fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}
_USUAL_LOADERS = (
    "AutoModelForCausalLM",
    "AutoModelForImageTextToText",
    "AutoModelForSeq2SeqLM",
    "AutoModelForMaskedLM",
)


@dataclass(frozen=True)
class _Weight:
    """A tensor of the module, and the LoRA layers whose updates are added to it."""

    tensor: torch.Tensor
    adapters: tuple[Any, ...]

    def is_tied_to(self, other: _Weight | None) -> bool:
        return other is not None and self.tensor is other.tensor and self.adapters == other.adapters


def export(trained: TrainedModel, options: Mapping[str, Any], files: pathlib.Path | None) -> str:
    """Returns how to load it. `files` has the base model's tokenizer and processor."""
    folder, dtype = pathlib.Path(options["folder"]), _DTYPES[options["dtype"]]
    if trained.settings.get("lora.rank") and not options["merge"]:
        _write_adapter(trained, folder, dtype)
        loading = _how_to_load_adapter(trained)
    else:
        trained.check_from_transformers()
        weights = _merged_weights(trained)
        _write_weights(_all_tensors(trained, weights, dtype), folder, options["file_bytes_max"])
        _write_config(trained.module, folder, dtype, options["token_ids"])
        loading = f"{_loader_of(trained.module)}.from_pretrained loads it"
    if files is not None:
        inherited.copy_files(files, folder)
        _warn_of_lost_towers(trained.module, files)
    # safetensors makes its files private.
    mode = folder.stat().st_mode & 0o666
    for path in folder.iterdir():
        path.chmod(mode)
        with path.open("rb") as file:
            os.fsync(file.fileno())
    return loading


def _loader_of(model: Any) -> str:
    """The Auto class that gives this model, or else its own class."""
    transformers = need("transformers")
    autos = [name for name in dir(transformers.models.auto) if name.startswith("AutoModelFor")]
    for name in (*_USUAL_LOADERS, *autos, "AutoModel"):
        if pretrained.class_for(getattr(transformers, name), model.config) is type(model):
            return name
    return type(model).__name__


def _how_to_load_adapter(trained: TrainedModel) -> str:
    base = "the base model"
    if is_instance(trained.module, "transformers", "PreTrainedModel"):
        base += f" of {_loader_of(trained.module)}"
    if tokens := trained.settings.get("model.vocabulary"):
        base += f" after resize_token_embeddings({tokens})"
    return (
        f"an adapter that PeftModel.from_pretrained loads onto {base}; --merge gives a whole model"
    )


def _warn_of_lost_towers(model: Any, files: pathlib.Path) -> None:
    """A run of train.version 1 may hold only the language model of a multimodal one."""
    base = json.loads((files / "config.json").read_bytes()) if hasattr(model, "config") else {}
    if "text_config" in base and not hasattr(model.config, "text_config"):
        print(
            f"warning: the export is text only: it is a {type(model).__name__}, without the "
            "other parts of its base model",
            file=sys.stderr,
        )


def _read_adapters(trained: TrainedModel, dtype: torch.dtype) -> None:
    for parameter in trained.module.parameters():
        if parameter.requires_grad:
            parameter.data = trained.values(parameter).to(dtype)


def _write_adapter(trained: TrainedModel, folder: pathlib.Path, dtype: torch.dtype) -> None:
    if trained.settings.get("train.router_bias_rate"):
        raise InputError(
            "an adapter cannot hold the routers' biases, which train.router_bias_rate has trained; "
            "export the whole model with --merge"
        )
    _read_adapters(trained, dtype)
    config, model = trained.adapted.peft_config["default"], trained.module
    if name := trained.settings["train.init_from"]:
        config.base_model_name_or_path = name
        config.revision = trained.settings["train.init_revision"] or None
        if hasattr(model, "name_or_path"):  # the model card names it
            model.name_or_path = model.config.name_or_path = name
    if hasattr(model, "can_generate") and model.can_generate():
        # By this, peft chooses the base model's class. Without it, the adapter names the class.
        tasks = {"AutoModelForCausalLM": "CAUSAL_LM", "AutoModelForSeq2SeqLM": "SEQ_2_SEQ_LM"}
        config.task_type = tasks.get(_loader_of(model))
    trained.adapted.save_pretrained(str(folder), save_embedding_layers=False)


def _merged_weights(trained: TrainedModel) -> dict[str, _Weight]:
    """Removes the adapters from the module. Of tied weights, only the source is returned."""
    model = trained.module
    adapters: dict[tuple[torch.nn.Module, str], list[Any]] = {}
    if trained.adapted is not None:
        _read_adapters(trained, torch.float32)
        for name, layer in list(model.named_modules()):
            if isinstance(layer, need("peft.utils").ModulesToSaveWrapper):
                # `unload` would put the untrained original back.
                parent, _, key = name.rpartition(".")
                setattr(model.get_submodule(parent), key, layer.modules_to_save["default"])
            elif isinstance(layer, need("peft.tuners.lora").LoraLayer):
                place = (layer.get_base_layer(), getattr(layer, "parameter_name", "weight"))
                adapters.setdefault(place, []).append(layer)
        trained.adapted.unload()
    weights = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        path, _, key = name.rpartition(".")
        weights[name] = _Weight(tensor, tuple(adapters.get((model.get_submodule(path), key), ())))
    ties = model.get_expanded_tied_weights_keys(all_submodels=True)
    pairs = [(name, weights.get(source)) for name, source in ties.items() if name in weights]
    if all(weights[name].is_tied_to(source) for name, source in pairs):
        return {name: weight for name, weight in weights.items() if name not in ties}
    # An adapter or a trained copy has changed one of them.
    model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
    return weights


def _kept_in_fp32(model: Any, dtype: torch.dtype) -> set[str]:
    """The tensors that `from_pretrained(dtype=dtype)` leaves in fp32, such as a router's bias."""
    if dtype == torch.float32:
        return set()
    # In transformers 5.0 the plan is an attribute, which holds for every dtype.
    plan = model._get_dtype_plan(dtype) if hasattr(model, "_get_dtype_plan") else model.dtype_plan
    patterns = [pattern.replace("*", ".*") for pattern in plan]
    kept = {name for name in model.state_dict() if any(re.search(p, name) for p in patterns)}
    # Others are created with a dtype of their own. A subclass may need more than a configuration.
    with contextlib.suppress(TypeError), torch.device("meta"):
        tensors = type(model)._from_config(copy.deepcopy(model.config), dtype=dtype).state_dict()
        kept |= {name for name, tensor in tensors.items() if tensor.dtype == torch.float32}
    return kept


def _trained_tensors(
    trained: TrainedModel, weights: Mapping[str, _Weight]
) -> Iterator[tuple[str, torch.Tensor]]:
    """transformers renames, splits or fuses tensors as it loads them, always within one block."""
    revert = need("transformers.core_model_loading").revert_weight_conversion

    def read(weight: _Weight) -> torch.Tensor:
        values = trained.values(weight.tensor)
        if weight.adapters:
            # peft may round an update to the dtype of the base weight.
            stored, weight.tensor.data = weight.tensor.data, values.float()
            updates = sum(layer.get_delta_weight("default").detach() for layer in weight.adapters)
            values, weight.tensor.data = weight.tensor.data + updates, stored
        return values

    for _, names in itertools.groupby(weights, lambda name: re.findall(r"^.*?\.\d+\.", name)):
        block = revert(trained.module, {name: read(weights[name]) for name in names})
        while block:
            yield block.popitem()


def _all_tensors(
    trained: TrainedModel, weights: Mapping[str, _Weight], dtype: torch.dtype
) -> Iterator[tuple[str, torch.Tensor]]:
    """With the names and dtypes that they are stored with."""
    base, kept = inherited.BaseTensors(trained.base), _kept_in_fp32(trained.module, dtype)
    wide = {name: weight for name, weight in weights.items() if name in kept}
    others = {name: weight for name, weight in weights.items() if name not in kept}
    written = set()
    for tensors, wanted in (
        (_trained_tensors(trained, others), dtype),
        (_trained_tensors(trained, wide), torch.float32),
        (base.unloaded(trained.module), dtype),
    ):
        for name, tensor in tensors:
            if name in written:
                continue
            written.add(name)
            stored = torch.float32 if base.keeps_in_fp32(name) else wanted
            stored = stored if tensor.is_floating_point() else tensor.dtype
            yield name, tensor.to(stored, memory_format=torch.contiguous_format, copy=True)


def _write_weights(
    tensors: Iterator[tuple[str, torch.Tensor]], folder: pathlib.Path, file_bytes_max: int
) -> None:
    from safetensors.torch import save_file

    files: list[list[str]] = []
    pending: dict[str, torch.Tensor] = {}
    pending_bytes = total_bytes = 0

    def flush() -> None:
        save_file(pending, folder / f"{len(files)}.part", metadata={"format": "pt"})
        files.append(list(pending))
        pending.clear()

    for name, tensor in tensors:
        if pending and pending_bytes + tensor.nbytes > file_bytes_max:
            flush()
            pending_bytes = 0
        pending[name] = tensor
        pending_bytes += tensor.nbytes
        total_bytes += tensor.nbytes
    flush()
    if len(files) == 1:
        (folder / "0.part").rename(folder / "model.safetensors")
        return
    places = {}
    for number, names in enumerate(files):
        file = f"model-{number + 1:05}-of-{len(files):05}.safetensors"
        (folder / f"{number}.part").rename(folder / file)
        places.update(dict.fromkeys(names, file))
    index = {"metadata": {"total_size": total_bytes}, "weight_map": places}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2) + "\n")


def _set_dtype(config: Any, dtype: torch.dtype) -> None:
    config.dtype = dtype
    for part in vars(config).values():
        if isinstance(part, need("transformers").PreTrainedConfig):
            _set_dtype(part, dtype)


def _write_config(
    model: Any, folder: pathlib.Path, dtype: torch.dtype, token_ids: Mapping[str, Any]
) -> None:
    model.config.architectures = [type(model).__name__]
    _set_dtype(model.config, dtype)
    for key, value in token_ids.items():
        # generation_config.json has all stop tokens, but many models allow only one here.
        if not isinstance(value, list) or isinstance(getattr(model.config, key, None), list):
            setattr(model.config, key, value)
    model.config.save_pretrained(folder)
