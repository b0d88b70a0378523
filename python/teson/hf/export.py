"""Writes a trained model as a folder that transformers loads, or its adapter for peft."""

from __future__ import annotations

import itertools
import json
import os
import pathlib
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from . import need
from .trained import TrainedModel

_DTYPES = {"fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}
_TOKENIZER_FILES = (
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "vocab.json",
    "merges.txt",
    "added_tokens.json",
    "tokenizer.model",
)


@dataclass(frozen=True)
class _Weight:
    """A tensor of the module, and the LoRA layers whose updates are added to it."""

    tensor: torch.Tensor
    adapters: tuple[Any, ...]

    def is_tied_to(self, other: _Weight | None) -> bool:
        return other is not None and self.tensor is other.tensor and self.adapters == other.adapters


def export(
    trained: TrainedModel, options: Mapping[str, Any], tokenizer: pathlib.Path | None
) -> None:
    """`tokenizer` is the folder whose tokenizer is copied, unless the export has one."""
    folder, dtype = pathlib.Path(options["folder"]), _DTYPES[options["dtype"]]
    if trained.settings.get("lora.rank") and not options["merge"]:
        _write_adapter(trained, folder, dtype)
    else:
        trained.check_from_transformers()
        weights = _merged_weights(trained)
        _write_weights(trained, weights, folder, dtype, options["file_bytes_max"])
        _write_config(trained.module, folder, dtype, options["token_ids"])
    if tokenizer is not None and not (folder / "tokenizer.json").exists():
        for name in _TOKENIZER_FILES:
            if (tokenizer / name).exists():
                shutil.copyfile(tokenizer / name, folder / name)
    # safetensors makes its files private.
    mode = folder.stat().st_mode & 0o666
    for path in folder.iterdir():
        path.chmod(mode)
        with path.open("rb") as file:
            os.fsync(file.fileno())


def _read_adapters(trained: TrainedModel, dtype: torch.dtype) -> None:
    for parameter in trained.module.parameters():
        if parameter.requires_grad:
            parameter.data = trained.values(parameter).to(dtype)


def _write_adapter(trained: TrainedModel, folder: pathlib.Path, dtype: torch.dtype) -> None:
    _read_adapters(trained, dtype)
    config, model = trained.adapted.peft_config["default"], trained.module
    if name := trained.settings["train.init_from"]:
        config.base_model_name_or_path = name
        config.revision = trained.settings["train.init_revision"] or None
        if hasattr(model, "name_or_path"):  # the model card names it
            model.name_or_path = model.config.name_or_path = name
    if hasattr(model, "can_generate") and model.can_generate():
        config.task_type = "SEQ_2_SEQ_LM" if model.config.is_encoder_decoder else "CAUSAL_LM"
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


def _stored_tensors(
    trained: TrainedModel, weights: Mapping[str, _Weight], dtype: torch.dtype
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
        return values.to(dtype) if values.is_floating_point() else values

    for _, names in itertools.groupby(weights, lambda name: re.findall(r"^.*?\.\d+\.", name)):
        block = revert(trained.module, {name: read(weights[name]) for name in names})
        while block:
            name, tensor = block.popitem()
            yield name, tensor.clone(memory_format=torch.contiguous_format)


def _write_weights(
    trained: TrainedModel,
    weights: Mapping[str, _Weight],
    folder: pathlib.Path,
    dtype: torch.dtype,
    file_bytes_max: int,
) -> None:
    from safetensors.torch import save_file

    files: list[list[str]] = []
    pending: dict[str, torch.Tensor] = {}
    pending_bytes = total_bytes = 0

    def flush() -> None:
        save_file(pending, folder / f"{len(files)}.part", metadata={"format": "pt"})
        files.append(list(pending))
        pending.clear()

    for name, tensor in _stored_tensors(trained, weights, dtype):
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


def _write_config(
    model: Any, folder: pathlib.Path, dtype: torch.dtype, token_ids: Mapping[str, Any]
) -> None:
    model.config.architectures = [type(model).__name__]
    for config in (model.config, model.config.get_text_config()):
        config.dtype = dtype
    for key, value in token_ids.items():
        # generation_config.json has all stop tokens, but many models allow only one here.
        if not isinstance(value, list) or isinstance(getattr(model.config, key, None), list):
            setattr(model.config, key, value)
    model.config.save_pretrained(folder)
