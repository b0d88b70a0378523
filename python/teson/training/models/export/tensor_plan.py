"""Reads the tensor-parallel plan that a transformers model brings along."""

from __future__ import annotations

import glob

import torch

from teson.training.models import calling


def tensor_plan(module: torch.nn.Module) -> dict[str, list[str]]:
    """Returns the patterns of model.json, for the names that `module` gives its parameters.

    Only which layers are split is taken over. The compiler finds the collectives between them.
    """
    models = calling.transformers_models(module)
    if not models:
        return {}
    model = models[0]
    names = {part: glob.escape(name) for name, part in module.named_modules()}
    prefix = f"{names[model]}." if names[model] else ""
    styles = getattr(model, "_tp_plan", None) or {}

    def layers(kind: str) -> list[str]:
        return [prefix + pattern for pattern, style in styles.items() if kind in str(style)]

    try:
        tables = [model.get_input_embeddings(), model.get_output_embeddings()]
    except NotImplementedError:
        tables = []
    return {
        "column_parallel": layers("colwise"),
        "row_parallel": layers("rowwise"),
        "vocabulary_parallel": [names[table] for table in tables if table in names],
    }
