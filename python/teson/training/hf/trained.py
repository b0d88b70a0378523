"""Rebuilds the model of a checkpoint or a Hugging Face folder, with its weights still on disk."""

from __future__ import annotations

import pathlib
import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch

from teson.common.mapped_file import weight_files
from teson.common.problems import InputError
from teson.common.settings import TRANSFORMERS_MODULE, Settings, has_plain_build
from teson.training.models.deferred import InitialValues, build_deferred
from teson.training.models.task import build_module

from . import add_lora
from .checkpoint import Checkpoint


def is_instance(value: object, package: str, name: str) -> bool:
    """Does not import the package, which may be missing."""
    return package in sys.modules and isinstance(value, getattr(sys.modules[package], name))


class TrainedModel:
    """`module` has the structure, and `values` the contents.

    `request` is that of teson/weights/transformers_model.cpp.
    """

    def __init__(self, folder: pathlib.Path, request: Mapping[str, Any]) -> None:
        self.settings: Settings = request.get("settings") or {}
        self.adapted: Any = None  # the PeftModel, if there are adapters
        self._folder, self._request = folder, request
        self._trained: dict[torch.Tensor, str] = {}
        self._checkpoint: Checkpoint | None = None
        self.base = self._find_base() if self.settings else folder
        if not self.settings:
            module, self._initial = build_deferred(lambda: _load_folder(folder, str(folder), {}))
        else:
            without_base = None if self.base else self._from_kept_config()
            module, self._initial = without_base or self._as_in_training()
            self._attach_checkpoint(module)
        self.module: Any = module
        if is_instance(module, "peft", "PeftModel"):  # the user's own
            self.adapted = module
            self.module = self.adapted.get_base_model()

    def values(self, tensor: torch.Tensor) -> torch.Tensor:
        """Reads a parameter or buffer of the module anew."""
        if self._checkpoint is not None and tensor in self._trained:
            values = self._checkpoint.read(self._trained[tensor])
            # A batch norm's counter is averaged in fp32.
            return values if tensor.is_floating_point() else values.round().to(tensor.dtype)
        return self._initial.values(tensor)

    def check_from_transformers(self) -> None:
        if not is_instance(self.module, "transformers", "PreTrainedModel"):
            raise InputError(
                f"'{self._folder}' holds a module of your own, {type(self.module).__name__}, which "
                "transformers does not know; load its weights in Python with teson.load"
            )

    def _find_base(self) -> pathlib.Path | None:
        """The folder of a model that transformers built, if its weights are still at hand."""
        if self.settings["model.module"] != TRANSFORMERS_MODULE or self._request.get(
            "base_problem"
        ):
            return None
        folder = pathlib.Path(self.settings["base_model_dir"])
        return folder if all(file.exists() for file in weight_files(folder)) else None

    def _from_kept_config(self) -> tuple[torch.nn.Module, InitialValues] | None:
        """A checkpoint that has every weight needs no base model."""
        kept = self._request.get("base_config")
        is_whole = not self.settings["lora.rank"]
        if not kept or not is_whole or self.settings["model.module"] != TRANSFORMERS_MODULE:
            return None
        from . import pretrained

        base = pretrained.Base(pathlib.Path(kept), self.settings["train.init_from"], self.settings)
        module, initial = build_deferred(lambda: base.with_random_weights(dtype="float32"))
        names = {
            tensor: name for name, tensor in reversed(module.state_dict(keep_vars=True).items())
        }
        has_all = set(names.values()) == Checkpoint(self._folder).shapes.keys()
        return (module, initial) if has_all else None

    def _as_in_training(self) -> tuple[torch.nn.Module, InitialValues]:
        if problem := self._request.get("base_problem"):
            raise InputError(problem)
        # Frozen random weights must come out as they did on the workers.
        if not has_plain_build(self.settings):
            return build_deferred(self._build)
        return self._build(), InitialValues()

    def _build(self) -> torch.nn.Module:
        settings = self.settings
        if settings["model.module"] == TRANSFORMERS_MODULE:
            from . import pretrained

            self.base = pretrained.base_folder(settings, weights=True)
            module = _load_folder(self.base, settings["train.init_from"], settings)
        else:
            base = {**settings, "lora.rank": 0}
            module = _users_code(lambda: build_module(base, add_lora), settings)
        if settings["lora.rank"]:
            self.adapted = add_lora(module, settings)
        return module

    def _attach_checkpoint(self, module: torch.nn.Module) -> None:
        self._checkpoint = Checkpoint(self._folder)
        tensors = {**dict(module.named_buffers()), **dict(module.named_parameters())}
        problem = f"'{self._folder}' does not fit the model that its configuration builds today"
        remedy = "use the code and the versions of transformers and peft that trained it"
        for name, shape in self._checkpoint.shapes.items():
            if name not in tensors or list(tensors[name].shape) != shape:
                raise InputError(f"{problem}, which has no {name} of shape {shape}; {remedy}")
            self._trained[tensors[name]] = name
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and parameter not in self._trained:
                raise InputError(f"{problem}, which also trains {name}; {remedy}")


def _load_folder(folder: pathlib.Path, name: str, settings: Settings) -> torch.nn.Module:
    from . import pretrained

    module: torch.nn.Module = pretrained.Base(folder, name, settings).load()
    return module


def _users_code(build: Callable[[], torch.nn.Module], settings: Settings) -> torch.nn.Module:
    sys.path.append(str(pathlib.Path.cwd()))  # as for `python -m`, which starts the workers
    try:
        return build()
    except Exception as error:
        raise InputError(
            f"model.module = {settings['model.module']!r} cannot be built "
            f"({type(error).__name__}: {error}); run this where you ran `teson train`"
        ) from None
