"""What `teson launch` changes in the libraries that bring GPU kernels of their own."""

from __future__ import annotations

import importlib
import os
import sys
from typing import Any, Callable

from teson.common.imports import AfterImport
from teson.launch.compat import BITSANDBYTES, TRITON
from teson.launch.runtime import process


def adapt_gpu_libraries() -> None:
    """Adapts them as the script imports them."""
    hooks: dict[str, Callable[[Any], None]] = {"bitsandbytes.optim.optimizer": _adapt_optimizers}
    if process.is_deterministic():
        os.environ.setdefault("FLASH_ATTENTION_DETERMINISTIC", "1")  # It ignores torch's switch.
        hooks["triton.runtime.autotuner"] = _adapt_autotuner
        hooks["transformers.modeling_utils"] = lambda module: importlib.import_module(
            f"{__package__}.transformers.attention"
        ).register(module.ALL_ATTENTION_FUNCTIONS)
    if process.current and process.current.settings["cluster.shards"] > 1:
        hooks["triton.runtime.jit"] = _adapt_launches
    AfterImport(hooks)


def _adapt_launches(_: Any) -> None:
    """A kernel gets gathered weights, since `data_ptr()` would hold them for the whole step."""

    @TRITON.wrap("triton.runtime.jit:KernelInterface.__getitem__")
    def with_grid(original: Any, kernel: Any, grid: Any) -> Callable[..., Any]:
        from teson.launch.tensor.sharded_tensor import full_tensor

        return lambda *arguments, **keywords: original(kernel, grid)(
            *map(full_tensor, arguments), **{k: full_tensor(v) for k, v in keywords.items()}
        )


def _adapt_autotuner(_: Any) -> None:
    """Workers that time their kernels choose differently, and would look like faulty hardware. With
    equal times, all take the first configuration that runs."""

    def run_untimed(_: Any, kernel: Callable[[], object], **__: Any) -> list[float]:
        kernel()
        return [0.0] * 3

    tuner = "triton.runtime.autotuner:Autotuner"
    TRITON.replace(f"{tuner}.do_bench", run_untimed)
    TRITON.replace(f"{tuner}.check_disk_cache", lambda _, key, configurations, tune: tune())


def _adapt_optimizers(_: Any) -> None:
    from teson.launch.state.values import map_leaves

    module = "bitsandbytes.optim.optimizer"
    # A worker that loads the state would hold it twice.
    BITSANDBYTES.replace(f"{module}:deepcopy", lambda state: map_leaves(lambda leaf: leaf, state))

    @BITSANDBYTES.wrap(f"{module}:Optimizer8bit.__init__")
    def initialize(original: Any, optimizer: Any, /, *arguments: Any, **keywords: Any) -> None:
        original(optimizer, *arguments, **keywords)
        if optimizer.is_paged:
            optimizer.is_paged = False
            print(
                "teson: the optimizer's state stays in GPU memory, since paged state could be "
                "neither restored as such nor sharded",
                file=sys.stderr,
            )
