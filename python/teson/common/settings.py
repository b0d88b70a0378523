"""A job's settings, as the C++ side hands them to Python."""

from collections.abc import Mapping
from typing import Any

# A job's dotted keys and its folders: job::python_settings.
Settings = Mapping[str, Any]
TRANSFORMERS_MODULE = "teson.hf:causal_lm"  # job::transformers_module
MODEL_FILE, WEIGHTS_FILE = "model.json", "model.safetensors"  # docs/formats/model.md


def train_version(settings: Settings) -> int:
    """A run that has none recorded began with 1."""
    return int(settings.get("train.version") or 1)
