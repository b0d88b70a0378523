"""Takes a script's ParallelismConfig and DistributedConfig away, since options do their work.

Accelerate and transformers would otherwise look for a process group.
"""

from __future__ import annotations

import functools
import math
import os
from typing import Any

from teson.launch import Refusal, Unsupported
from teson.launch.runtime import process


def translate_parallelism_config(config: Any) -> None:
    """Takes an argument `parallelism_config`, and the variables that stand for one."""
    if os.environ.pop("ACCELERATE_USE_PARALLELISM_CONFIG", "").lower() == "true" and not config:
        from accelerate import ParallelismConfig  # type: ignore[import-untyped]

        config = ParallelismConfig()
    if config:
        # Under each of these, the ranks of a group compute the same microbatch.
        sizes = {name: getattr(config, name, 1) for name in ("cp_size", "sp_size", "tp_size")}
        _translate("ParallelismConfig", **{name: x for name, x in sizes.items() if x > 1})


def translate_distributed_config(keywords: dict[str, Any]) -> None:
    """Removes the keywords by which `from_pretrained` would distribute a model."""
    config = keywords.pop("distributed_config", None)
    plan = keywords.pop("tp_plan", None)
    size = keywords.pop("tp_size", None) or getattr(config, "tp_size", None) or 1
    if (getattr(config, "pp_size", None) or 1) > 1:
        raise Unsupported("`teson launch` has no pipeline parallelism; remove the script's pp_size")
    if config or plan or size > 1:
        _translate("DistributedConfig", **{"tp_size": size} if size > 1 else {})


@functools.cache
def _translate(name: str, **sizes: int) -> None:
    settings = process.worker().settings
    degree = process.worker().split_degree
    given = ", ".join(f"{key}={size}" for key, size in sizes.items()) or "..."
    wanted = math.prod(sizes.values())
    if degree == 1 < wanted:
        option = "--tensor-parallel" if sizes.keys() == {"tp_size"} else "--context-parallel"
        # A worker for each of the script's ranks might also give the run another global batch.
        raise Refusal(
            f"the script's {name}({given}) lets {wanted} workers compute each microbatch; give "
            f"{option} {wanted}, which takes its place"
        )
    kind = "tensor" if settings["cluster.tensor_parallel"] > 1 else "context"
    options = f"--shards {settings['cluster.shards']}"
    if degree > 1:
        options += f" --{kind}-parallel {degree}"
    print(f"teson: {options} takes the place of the script's {name}({given})")
