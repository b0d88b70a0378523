"""Adapts libraries as the script imports them, since it may set their environment first."""

from __future__ import annotations

import importlib
import random
from typing import Any, Callable

from teson.common.imports import AfterImport
from teson.launch.compat import RANKS


def adapt_libraries(seed: int, is_sharded: bool) -> None:
    """Installs all integrations. A script that sets no seed gets `seed` on all workers."""

    def adapter(name: str, *arguments: Any) -> Callable[[Any], None]:
        module, _, function = f"{__package__}.{name}".rpartition(".")
        return lambda _: getattr(importlib.import_module(module), function)(*arguments)

    random.seed(seed)
    hooks = {
        "numpy": adapter("numpy.adapt"),
        "numpy.random": lambda module: module.seed(seed & 0xFFFFFFFF),
        "torch": adapter("torch.adapt", seed, is_sharded),
        "torch._dynamo": adapter("dynamo.adapt", is_sharded),
        "transformers.trainer": adapter("transformers.subclassing.adapt"),
        "transformers.modeling_utils": adapter("transformers.pretrained.adapt_models", is_sharded),
        "transformers.tokenization_utils_base": adapter("transformers.pretrained.adapt_tokenizers"),
        "transformers.processing_utils": adapter("transformers.pretrained.adapt_processors"),
        "transformers.training_args": adapter("transformers.sharding_settings.adapt"),
        **{name: adapter(f"trackers.adapt_{name}") for name in ("wandb", "mlflow", "trackio")},
        "yaml.representer": adapter("ranks.adapt_yaml"),
        "peft.peft_model": adapter("peft.adapt"),
        "safetensors.torch": adapter("safetensors.adapt", is_sharded),
        "torchdata.stateful_dataloader": adapter("torchdata.adapt"),
    }
    AfterImport(hooks)
    owners = [owner for library in RANKS for owner in library.names]
    AfterImport({owner.partition(":")[0]: adapter("ranks.adapt", owner) for owner in owners})
