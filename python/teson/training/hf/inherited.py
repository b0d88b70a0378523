"""What an export takes over from its base model, beside the weights that were trained."""

from __future__ import annotations

import json
import pathlib
import re
import shutil
from collections.abc import Iterator
from typing import Any

import torch
from safetensors import safe_open

from teson.common.hub import PROCESSOR, TOKENIZER

from . import pretrained

_TOKENIZER_FILES = (*TOKENIZER, "vocab.json", "merges.txt", "tokenizer.model")


def copy_files(source: pathlib.Path, folder: pathlib.Path) -> None:
    """Copies the processor's files, and the tokenizer's unless the export has its own."""
    has_tokenizer = (folder / "tokenizer.json").exists()
    for name in (*PROCESSOR, *(() if has_tokenizer else _TOKENIZER_FILES)):
        if (source / name).exists():
            shutil.copyfile(source / name, folder / name)
    if has_tokenizer and any((folder / name).exists() for name in PROCESSOR):
        # A processor does not look for its template in the tokenizer's settings.
        settings = json.loads((folder / "tokenizer_config.json").read_bytes())
        if isinstance(template := settings.get("chat_template"), str):
            (folder / "chat_template.jinja").write_bytes(template.encode())


class BaseTensors:
    """The files of a base model; none if it is gone."""

    def __init__(self, folder: pathlib.Path | None) -> None:
        self._stored = pretrained.stored_tensors(folder) if folder else {}
        self._is_mixed = any(tensor.dtype in ("F16", "BF16") for tensor in self._stored.values())

    def keeps_in_fp32(self, name: str) -> bool:
        return self._is_mixed and name in self._stored and self._stored[name].dtype == "F32"

    def unloaded(self, model: Any) -> Iterator[tuple[str, torch.Tensor]]:
        """What the model's class skips, such as the heads for multi-token prediction."""
        skipped = getattr(model, "_keys_to_ignore_on_load_unexpected", None) or ()
        unexpected = getattr(model, pretrained.UNEXPECTED, ())
        for name, tensor in self._stored.items():
            is_skipped = name in unexpected or any(re.search(each, name) for each in skipped)
            if is_skipped and not pretrained.is_derived(name):
                with safe_open(tensor.file, "pt") as file:
                    yield name, file.get_tensor(name)
