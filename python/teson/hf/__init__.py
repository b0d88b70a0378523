"""Models that transformers builds, and LoRA through peft: docs/fine_tuning.md.

Only the name `teson.hf:causal_lm`, as a job's model.module, is a public interface.
"""

from __future__ import annotations

import importlib
import pathlib
import shlex
import sys
from typing import TYPE_CHECKING, Any

from teson.prepare.problems import InputError

if TYPE_CHECKING:
    import torch

    from teson.models import Settings


def need(package: str) -> Any:
    """Imports transformers or peft, or says how to install them."""
    try:
        module = importlib.import_module(package)
        if package != "transformers" or int(module.__version__.split(".")[0]) >= 5:
            return module
        problem = f"version 5 or newer, found {module.__version__}"
    except ImportError as error:
        problem = str(error)
    requirements = pathlib.Path(__file__).with_name("requirements.txt")
    command = shlex.join([sys.executable, "-m", "pip", "install", "-r", str(requirements)])
    raise InputError(
        f"this model needs the Python package {package} ({problem}); run `{command}`, "
        "or name another Python (model.python, or TESON_PYTHON)"
    )


def causal_lm(settings: Settings) -> torch.nn.Module:
    """The model of train.init_from in its stored dtype, ready for training.

    With settings["describe"], it is built from its configuration alone, with random weights.
    """
    from . import checks, pretrained

    name = settings["train.init_from"]
    describe = bool(settings.get("describe"))
    folder = pretrained.base_folder(settings, weights=not describe)
    base = pretrained.Base(folder, name, settings)
    checks.check_positions(base.config, settings)
    model = base.with_random_weights() if describe else base.load()
    if not describe:
        checks.check_vocabulary(model.get_input_embeddings().weight.shape[0], settings)
    for part in (model.config, model.config.get_text_config()):
        part.use_cache = False
    module: torch.nn.Module = model
    return module
