"""Loads a Hugging Face folder through transformers, without running any code or pickle from it."""

from __future__ import annotations

import json
import pathlib
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple

from teson.common.mapped_file import weight_files
from teson.common.problems import InputError, abridged
from teson.common.settings import Settings

from . import amend, checks
from .libraries import need

transformers = need("transformers")
transformers.logging.disable_progress_bar()

_DTYPES = {"F32": "float32", "F16": "float16", "BF16": "bfloat16"}
_VOCABULARY_FILES = ("tokenizer.json", "vocab.json", "vocab.txt", "*.model")
# The first that knows a model loads it, unless its config.json names the class of another.
_AUTO_CLASSES = ("AutoModelForImageTextToText", "AutoModelForCausalLM", "AutoModelForMultimodalLM")
# An attribute of a loaded model: the names of the stored tensors that it has no use for.
UNEXPECTED = "_teson_unexpected_keys"


def some(names: Iterable[str]) -> str:
    first, *others = sorted(names)
    return f"{first} and {len(others)} more" if others else first


def base_folder(settings: Settings, *, weights: bool) -> pathlib.Path:
    """Where train.init_from is. A Hub model that has left the cache is downloaded again."""
    folder = pathlib.Path(settings["base_model_dir"])
    files = [folder / "config.json", *(weight_files(folder) if weights else [])]
    name, revision = settings["train.init_from"], settings["train.init_revision"]
    if not revision or all(file.exists() for file in files):
        return folder
    from teson.common.hub import download

    try:
        if weights:
            download(name, revision, weights=True)
        return pathlib.Path(download(name, revision, weights=False))
    except InputError as error:
        raise InputError(f"the run needs its base model at revision {revision}: {error}") from None


def class_for(auto: Any, config: Any) -> Any:
    """What an Auto class makes of a configuration, or None."""
    return auto._model_mapping.get(type(config), None)


class Base:
    """A causal language model in a folder, with what a job's settings change in it.

    `name` is what the user calls it. Other models are refused.
    """

    def __init__(self, folder: pathlib.Path, name: str, settings: Settings) -> None:
        self._folder, self._name, self._settings = folder, name, settings
        self.config = _read_config(folder, name)
        autos = [getattr(transformers, auto, None) for auto in _AUTO_CLASSES]
        # Runs of version 1 hold only the language model, if it has a class of its own.
        if settings and settings.get("train.version") in (None, 1):
            autos = [transformers.AutoModelForCausalLM]
        classes = {auto: class_for(auto, self.config) for auto in autos if auto}
        known = [auto for auto in classes if classes[auto] and classes[auto].can_generate()]
        checks.check_causal(self.config, name, is_known=bool(known))
        named = self.config.architectures or []
        self._auto = next((auto for auto in known if classes[auto].__name__ in named), known[0])
        amend.amend_rope(self.config, settings)

    def with_random_weights(self, **options: Any) -> Any:
        model = self._auto.from_config(self.config, trust_remote_code=False, **options)
        amend.grow_vocabulary(model, self._settings)
        return model

    def load(self) -> Any:
        verbosity = transformers.logging.get_verbosity()
        transformers.logging.set_verbosity_error()  # its report would repeat the errors below
        try:
            model, report = self._auto.from_pretrained(
                self._folder,
                config=self.config,
                dtype=_stored_dtype(self._folder, self._name),
                use_safetensors=True,
                trust_remote_code=False,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
        finally:
            transformers.logging.set_verbosity(verbosity)
        _check_report(report, self._name)
        setattr(model, UNEXPECTED, set(report["unexpected_keys"]))
        amend.grow_vocabulary(model, self._settings)
        return model


def _read_config(folder: pathlib.Path, name: str) -> Any:
    if not (folder / "config.json").exists():
        raise InputError(f"'{name}' has no config.json; name a model in the format of transformers")
    fields = json.loads((folder / "config.json").read_bytes())
    checks.check_fields(fields, name)
    try:
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    except Exception as error:  # each model validates in its own way
        raise InputError(f"'{name}': fix its config.json: {abridged(error)}") from None
    if "AutoModelForCausalLM" in (fields.get("auto_map") or {}):
        print(
            f"warning: '{name}' has code of its own, which is not run; "
            f"this is the {config.model_type} of transformers",
            file=sys.stderr,
        )
    vars(config).pop("auto_map", None)
    return config


def _check_report(report: dict[str, Any], name: str) -> None:
    remedy = "download it again, or restore the config.json that belongs to its weights"
    if report["mismatched_keys"]:
        key, stored, expected = min(report["mismatched_keys"])
        raise InputError(
            f"'{name}' has {key} of shape {list(stored)}, but its config.json needs "
            f"{list(expected)}; {remedy}"
        )
    if report["missing_keys"]:
        raise InputError(f"'{name}' lacks the weights {some(report['missing_keys'])}; {remedy}")
    if unused := [key for key in report["unexpected_keys"] if not is_derived(key)]:
        print(f"warning: the model does not use {some(unused)} of '{name}'", file=sys.stderr)


def is_derived(name: str) -> bool:
    """Older files hold causal masks and rotary frequencies."""
    return name.endswith((".attn.bias", ".attention.bias", ".masked_bias", ".inv_freq"))


class StoredTensor(NamedTuple):
    file: pathlib.Path
    dtype: str  # as safetensors names it


def stored_tensors(folder: pathlib.Path) -> dict[str, StoredTensor]:
    from safetensors import safe_open

    found = {}
    for path in weight_files(folder):
        with safe_open(path, "pt") as file:
            keys = file.keys()
            found.update({key: StoredTensor(path, file.get_slice(key).get_dtype()) for key in keys})
    return found


def _stored_dtype(folder: pathlib.Path, name: str) -> str:
    """config.json may name a narrower one. Mixed files are loaded in fp32, which loses nothing."""
    for path in weight_files(folder):
        if not path.exists():
            raise InputError(f"'{name}' has no {path.name}; save its weights as safetensors")
    found = {tensor.dtype for key, tensor in stored_tensors(folder).items() if not is_derived(key)}
    floats = found & _DTYPES.keys()
    return _DTYPES[floats.pop()] if len(floats) == 1 else "float32"


def tokenizer_json(folder: pathlib.Path, name: str) -> str:
    """Empty if there is no vocabulary, where transformers would make up a tokenizer."""
    if not any(any(folder.glob(pattern)) for pattern in _VOCABULARY_FILES):
        return ""
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        return str(tokenizer.backend_tokenizer.to_str())
    except Exception as error:  # the tokenizers library raises plain Exceptions
        raise InputError(
            f"transformers cannot convert the tokenizer of '{name}' ({abridged(error)}); "
            "name its tokenizer.json as data.tokenizer"
        ) from None
