"""Models that transformers builds, and LoRA through peft: docs/guides/fine_tuning.md.

A job names `causal_lm` as `teson.hf:causal_lm`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

    from teson.common.settings import Settings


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


def add_lora(module: torch.nn.Module, settings: Settings) -> object:
    """Calls lora.adapt. peft is optional and slow to import, so it is imported only now."""
    from .lora import adapt

    return adapt(module, settings)
