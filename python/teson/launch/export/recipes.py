"""What `teson export` needs besides the tensors, to build a model of transformers or PEFT again."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any

from teson.launch import NamedObjects, StateDict


def stays_in_fp32(model: object, tensor_name: str) -> bool:
    """Whether transformers keeps this tensor in fp32 in a 16-bit model, such as a router's bias."""
    patterns = getattr(model, "_keep_in_fp32_modules_strict", None) or ()
    return any(re.search(each, tensor_name) for each in patterns)


def recipes_of(modules: NamedObjects) -> dict[str, StateDict | None]:
    """A module without a recipe is exported as its tensors, so none may fail a save."""
    recipes: dict[str, StateDict | None] = {}
    for name, module in modules.items():
        with suppress(Exception):
            recipes[name] = _recipe_of(module)
    return recipes


def _recipe_of(module: Any) -> StateDict | None:
    base = module.get_base_model() if hasattr(type(module), "peft_config") else module
    library = type(base).__module__.partition(".")[0]
    if library != "transformers" or not hasattr(type(base), "save_pretrained"):
        return None
    adapter = None
    if base is not module:
        adapter = json.dumps(module.peft_config[module.active_adapter].to_dict(), default=_as_json)
    frozen = [each for each in base.parameters() if not each.requires_grad]
    generation = getattr(base, "generation_config", None)
    return {
        "class": type(base).__name__,
        "config": json.dumps(base.config.to_dict(), default=_as_json),
        "generation": generation and json.dumps(generation.to_diff_dict(), default=_as_json),
        "source": str(base.name_or_path),
        "dtype": (frozen or list(base.parameters()))[0].dtype,
        "adapter": adapter,
    }


def _as_json(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)
