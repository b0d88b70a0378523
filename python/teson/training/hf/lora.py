"""Low-rank adaptation (Hu et al., 2021) from the [lora] keys."""

from __future__ import annotations

import pathlib
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._python_dispatch import _disable_current_modes

from teson.common.mapped_file import weight_files
from teson.common.problems import InputError, abridged
from teson.common.settings import TRANSFORMERS_MODULE, Settings

from . import pretrained
from .checkpoint import Checkpoint
from .libraries import need

peft = need("peft")
Conv1D = need("transformers.pytorch_utils").Conv1D


def adapt(module: torch.nn.Module, settings: Settings) -> Any:
    """Freezes `module` and adds adapters in place. Returns the PeftModel around it.

    Training uses the module itself, whose class and `forward` signature stay as they were.
    """
    is_own = settings["model.module"] != TRANSFORMERS_MODULE
    if is_own and settings["train.init_from"] and not settings.get("describe"):
        _load_base_weights(module, settings)
    return _add_adapters(module, settings)


def _add_adapters(module: torch.nn.Module, settings: Settings) -> Any:
    if hasattr(module, "peft_config"):
        raise InputError("model.module has adapters already; remove those, or the [lora] keys")
    rank, wanted = settings["lora.rank"], settings["lora.target_modules"]
    layers = _linear_layers(module)
    names = [name for name, _ in module.named_modules()]
    in_full = list(settings["lora.modules_to_save"])
    if settings.get("model.vocabulary"):  # new tokens cannot be learned with frozen rows
        in_full += [name for name in _token_layers(module) if not _is_among(name, in_full)]
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=settings["lora.alpha"] or 2 * rank,
        lora_dropout=settings["lora.dropout"],
        target_modules=list(wanted or layers),
        modules_to_save=in_full or None,
        fan_in_fan_out=any(isinstance(layer, Conv1D) for layer in layers.values()),
    )
    kinds = ", ".join(sorted({name.rpartition(".")[2] for name in layers})) or "none"

    def refuse(key: str, problem: str) -> InputError:
        return InputError(f"{key}: {problem}; the model's linear layers are: {kinds}")

    def check_names(key: str, patterns: list[str]) -> None:
        for pattern in patterns:
            if not any(_is_among(name, [pattern]) for name in names):
                raise refuse(key, f"no module is called '{pattern}'")

    check_names("lora.modules_to_save", settings["lora.modules_to_save"])
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*tie_word_embeddings")  # a merge unties them
            wrapper = peft.get_peft_model(module, config)
    except ValueError as error:
        raise refuse("lora.target_modules", abridged(error)) from None
    # peft is content if one name matches. It has replaced those that mean fused experts.
    check_names("lora.target_modules", [name for name in wanted if name in config.target_modules])
    return wrapper


def _is_among(name: str, patterns: list[str]) -> bool:
    return any(f".{name}".endswith(f".{pattern}") for pattern in patterns)


def _token_layers(model: Any) -> list[str]:
    layers = (model.get_input_embeddings(), model.get_output_embeddings())
    return [name for name, part in model.named_modules() if part in layers]


def _linear_layers(module: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Leaves out the head, and layers whose parent reads their weight instead of calling them."""
    excluded = []
    for part in module.modules():
        if hasattr(type(part), "get_output_embeddings"):
            model: Any = part
            excluded.append(model.get_output_embeddings())
        if isinstance(part, torch.nn.MultiheadAttention) or hasattr(part, "A_log"):  # or Mamba
            excluded += [getattr(part, name, None) for name in ("out_proj", "dt_proj")]
    return {
        name: part
        for name, part in module.named_modules()
        if isinstance(part, (torch.nn.Linear, Conv1D)) and part not in excluded
    }


def _load_base_weights(module: torch.nn.Module, settings: Settings) -> None:
    """Gives a user's module the weights of train.init_from, by name, before they are frozen."""
    folder = pathlib.Path(settings["base_model_dir"])
    if settings["train.init_revision"]:
        folder = pretrained.base_folder(settings, weights=True)
    shapes, read = _open_weights(folder)
    state = module.state_dict(keep_vars=True)
    loaded = {id(state[name]) for name in shapes.keys() & state.keys()}
    problem = f"train.init_from: '{settings['train.init_from']}' is another model"
    if missing := [name for name, p in module.named_parameters() if id(p) not in loaded]:
        raise InputError(f"{problem}: it lacks {pretrained.some(missing)}")
    if extra := [name for name in shapes if name not in state and not pretrained.is_derived(name)]:
        raise InputError(f"{problem}: the module lacks {pretrained.some(extra)}")
    first_names: dict[int, str] = {}
    for name, tensor in state.items():
        if name not in shapes:
            continue
        if shapes[name] != list(tensor.shape):
            raise InputError(f"{problem}: {name} is {shapes[name]} there, {[*tensor.shape]} here")
        first = first_names.setdefault(id(tensor), name)
        if first == name:
            tensor.data = read(name).to(tensor.dtype)
        elif not torch.equal(read(first), read(name)):
            raise InputError(f"{problem}: {first} and {name} differ there, but are tied here")


def _open_weights(
    folder: pathlib.Path,
) -> tuple[dict[str, list[int]], Callable[[str], torch.Tensor]]:
    if any((folder / name).exists() for name in ("config.json", "model.safetensors")):
        from safetensors.torch import load_file

        files = weight_files(folder)
        mapped = {name: tensor for file in files for name, tensor in load_file(file).items()}
        return {name: list(tensor.shape) for name, tensor in mapped.items()}, mapped.__getitem__
    checkpoint = Checkpoint(folder)

    def read(name: str) -> torch.Tensor:
        # Deferred initialization would not notice that the library writes this memory.
        with _disable_current_modes():
            return checkpoint.read(name)

    return checkpoint.shapes, read
