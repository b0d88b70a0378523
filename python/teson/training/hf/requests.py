"""Answers the requests of teson/weights/transformers_model.h in the helper process."""

from __future__ import annotations

import pathlib
from collections.abc import Callable, Mapping
from typing import Any

from .libraries import need


def answer(request: Mapping[str, Any], folder: pathlib.Path, emit: Callable[[bytes], None]) -> None:
    action = request["action"]
    if action in ("check", "tokenizer"):
        from . import checks, pretrained

        name = request["settings"]["train.init_from"]
        base = pretrained.Base(folder, name, request["settings"])
        checks.check_positions(base.config, request["settings"])
        if action == "tokenizer":
            emit(pretrained.tokenizer_json(folder, name).encode())
        return
    need("torch")
    from .export import export
    from .generate import generate
    from .trained import TrainedModel

    trained = TrainedModel(folder, request)
    if action == "generate":
        generate(trained, request["options"], lambda token: emit(b"%d" % token))
    else:
        kept = request.get("base_config") if trained.settings else folder
        emit(export(trained, request["options"], pathlib.Path(kept) if kept else None).encode())
