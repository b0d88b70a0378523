"""Is `teson export` for a script or a replicated actor."""

from __future__ import annotations

import collections
import dataclasses
import importlib
import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch

from teson.launch import StateDict

from .recipes import stays_in_fp32
from .stored import StoredModule
from .torch_files import save_in_turn

_DTYPES = {"fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}


def _build(stored: StoredModule) -> Any:
    """A checkpoint lacks the frozen weights that have never changed, so the source gives those."""
    recipe = stored.recipe
    assert recipe
    transformers = importlib.import_module("transformers")
    cls = getattr(transformers, recipe["class"])
    if not issubclass(cls, transformers.PreTrainedModel):
        raise ValueError(f"the checkpoint names {recipe['class']}, which is no model")
    config = cls.config_class.from_dict(json.loads(recipe["config"]))
    if stored.constants and recipe["source"]:
        model = cls.from_pretrained(recipe["source"], config=config, dtype=recipe["dtype"])
    else:
        model = cls(config)
    if recipe["generation"]:
        settings = json.loads(recipe["generation"])
        model.generation_config = transformers.GenerationConfig.from_dict(settings)
    if recipe["adapter"]:
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(model, peft.get_peft_config(json.loads(recipe["adapter"])))
    return model


def _merged(model: Any) -> Any:
    """PEFT merges in place, and so would also change each weight that is tied to an adapted one."""
    names = collections.Counter(x for _, x in model.named_parameters(remove_duplicate=False))
    for layer in (each.base_layer for each in model.modules() if hasattr(each, "lora_A")):
        for name, parameter in list(layer.named_parameters(recurse=False)):
            if names[parameter] > 1:
                setattr(layer, name, torch.nn.Parameter(parameter.detach().clone()))
    model = model.merge_and_unload()
    head = model.get_output_embeddings()
    if head is not None and head.weight is not model.get_input_embeddings().weight:
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False
    return model


def _write_model(stored: StoredModule, folder: Path, dtype: torch.dtype, merges: bool) -> str:
    assert stored.recipe
    model = _build(stored)
    is_adapter = bool(stored.recipe["adapter"]) and not merges
    if not is_adapter and (differing := stored.differing_constants(model)):
        raise ValueError(
            f"{differing[0]} was frozen, so the checkpoint lacks it, and the run has not taken "
            "it from a pretrained model. Build the module in Python, and fill it with teson.load"
        )
    if not is_adapter:
        model = model.float()  # The trained tensors may be more precise than the frozen ones.
    stored.load_into(model)
    if stored.recipe["adapter"] and merges:
        model = _merged(model)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if tensor.is_floating_point() and not stays_in_fp32(model, name):
            tensor.data = tensor.to(dtype)
    model.save_pretrained(folder)
    try:
        transformers = importlib.import_module("transformers")
        source = stored.recipe["source"]
        tokenizer = transformers.AutoTokenizer.from_pretrained(source) if source else None
    except (OSError, ValueError):
        tokenizer = None
    if tokenizer and tokenizer.vocab_size > len(tokenizer.all_special_tokens):
        tokenizer.save_pretrained(folder)
    else:
        print("warning: no tokenizer is written; add yours with save_pretrained", file=sys.stderr)
    loader = "peft.PeftModel" if is_adapter else f"transformers.{stored.recipe['class']}"
    return f"load it with {loader}.from_pretrained"


def _write_tensors(stored: StoredModule, folder: Path, dtype: torch.dtype) -> str:
    if not (tensors := stored.tensors()):
        raise ValueError(f"{stored.attribute} has never changed, so no checkpoint has its weights")
    converted = {k: x.to(dtype) if x.is_floating_point() else x for k, x in tensors.items()}
    importlib.import_module("safetensors.torch").save_file(converted, folder / "model.safetensors")
    rest = ", which lacks the frozen parameters" if stored.constants else ""
    if extra := stored.extra_state():
        entries = {f"{path}._extra_state".lstrip("."): each for path, each in extra.items()}
        torch.save(entries, folder / "extra_state.pt")
        rest += ", and torch.load reads the rest of the state_dict from extra_state.pt"
    return f"safetensors.torch.load_file reads model.safetensors{rest}"


def _write_trainer_state(state: StateDict, folder: Path) -> None:
    cls = importlib.import_module("transformers").TrainerState
    fields = {each.name: state[each.name] for each in dataclasses.fields(cls) if each.name in state}
    (folder / "trainer_state.json").write_text(json.dumps(fields, indent=2, sort_keys=True) + "\n")


def _write_training_state(stored: StoredModule, folder: Path) -> list[str]:
    """Writes each optimizer, scheduler and scaler under its kept name, as a Trainer names them."""
    reader = stored.reader
    names = []
    for name, state in reader.skeleton["kept"].items():
        keys = state.keys() if isinstance(state, dict) else set()
        if name == "trainer" and "callbacks" in keys:
            _write_trainer_state(reader.load(state["state"]), folder)
            names.append("trainer_state.json")
        elif keys & {"param_groups", "last_epoch", "growth_factor"}:
            names.append(re.sub(r"\W+", "_", name.removeprefix("self.")).strip("_") + ".pt")
            save_in_turn(state, folder / names[-1], reader.load)
    return names


def _batch_advice(stored: StoredModule) -> str:
    """A Trainer with another batch would resume at another place in the data, and not say so."""
    settings = stored.reader.skeleton.get("settings", {})
    if count := settings.get("the Trainer's gradient_accumulation_steps"):
        return f". For the run's batch, processes x gradient_accumulation_steps must be {count}"
    return ""


def export(
    checkpoint: Path, folder: Path, attribute: str | None, dtype: str, merges: bool, is_whole: bool
) -> str:
    """Writes `folder` whole or not at all, and returns how to load it."""
    if folder.exists():
        raise ValueError(f"'{folder}' exists; name a new folder")
    stored = StoredModule(checkpoint, attribute)
    folder.absolute().parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".partial-", dir=folder.absolute().parent) as scratch:
        partial = Path(scratch, "model")
        partial.mkdir()
        if stored.recipe:
            advice = _write_model(stored, partial, _DTYPES[dtype], merges)
        else:
            advice = _write_tensors(stored, partial, _DTYPES[dtype])
        if is_whole and not merges and (names := _write_training_state(stored, partial)):
            advice += f". To train on, it has {', '.join(names)}{_batch_advice(stored)}"
        for path in partial.iterdir():
            descriptor = os.open(path, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)
        shutil.move(partial, folder)
    return f"{stored.attribute} after {stored.updates} updates; {advice}"


def main() -> None:
    """apps/teson/export_command.cpp gives the arguments."""
    checkpoint, folder, attribute, dtype, merge, only = sys.argv[1:]
    try:
        text = export(
            Path(checkpoint), Path(folder), attribute or None, dtype, bool(merge), not only
        )
    except (ValueError, OSError, ImportError) as error:
        print(f"teson: {error}", file=sys.stderr)
        sys.exit(2 if isinstance(error, ValueError) else 1)
    print(f"'{folder}' is written: {text}")
