"""A job's settings, as the C++ side hands them to Python."""

from collections.abc import Mapping
from typing import Any

# A job's dotted keys and its folders: job::python_settings.
Settings = Mapping[str, Any]
TRANSFORMERS_MODULE = "teson.hf:causal_lm"  # job::transformers_module
MODEL_FILE, WEIGHTS_FILE = "model.json", "model.safetensors"  # docs/formats/model.md


def has_plain_build(settings: Settings) -> bool:
    """See TrainSection::plain_build. Such a run's older checkpoints have no route."""
    return settings["train.route"] is None or bool(settings.get("train.plain_build"))
