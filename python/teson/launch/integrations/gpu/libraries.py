"""Adapts libraries with GPU kernels of their own, for determinism, sharding and memory use."""

from __future__ import annotations

import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from teson.common.imports import AfterImport
from teson.launch.compat import BITSANDBYTES, CAUSAL_LOSS, Original
from teson.launch.runtime import process
from teson.notices import Cost, show

from . import triton


def adapt_gpu_libraries() -> None:
    """Adapts bitsandbytes, Triton and transformers as the script imports them."""
    hooks: dict[str, Callable[[Any], None]] = {
        "bitsandbytes.optim.optimizer": _adapt_optimizers,
        "transformers.modeling_utils": _adapt_models,
    }
    if process.is_deterministic():
        # FlashAttention ignores torch's switch for deterministic algorithms.
        os.environ.setdefault("FLASH_ATTENTION_DETERMINISTIC", "1")
        hooks["triton.runtime.autotuner"] = triton.adapt_autotuner
    if process.current and process.current.shards > 1:
        hooks["triton.runtime.jit"] = triton.adapt_launches
    AfterImport(hooks)


def _adapt_models(modeling_utils: ModuleType) -> None:
    CAUSAL_LOSS.check()
    from ..transformers import attention, causal_loss

    causal_loss.adapt()
    if process.is_deterministic():
        attention.register(modeling_utils.ALL_ATTENTION_FUNCTIONS)


def _adapt_optimizers(_: ModuleType) -> None:
    """Turns off paging in bitsandbytes' optimizers, and their copying of loaded state."""
    from teson.launch.state.values import map_leaves

    module = "bitsandbytes.optim.optimizer"
    # With a deep copy, a worker that loads the optimizer state would hold that state twice.
    BITSANDBYTES.replace(f"{module}:deepcopy", lambda state: map_leaves(lambda leaf: leaf, state))

    @BITSANDBYTES.wrap(f"{module}:Optimizer8bit.__init__")
    def initialize(
        original: Original, optimizer: Any, /, *arguments: object, **keywords: object
    ) -> None:
        original(optimizer, *arguments, **keywords)
        if optimizer.is_paged:
            optimizer.is_paged = False
            show(
                Cost(
                    "the optimizer's state stays in GPU memory, since paged state could be "
                    "neither restored as such nor sharded"
                )
            )
