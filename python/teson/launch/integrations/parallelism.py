"""Takes a script's ParallelismConfig away, since `--shards` and `--context-parallel` do its work.

Accelerate would otherwise look for a process group, and shard each batch a second time.
"""

from __future__ import annotations

import functools
import math
import os
from typing import Any

from teson.launch import Refusal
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


@functools.cache
def _translate(name: str, **sizes: int) -> None:
    settings = process.worker().settings
    degree = settings["cluster.context_parallel"]
    given = ", ".join(f"{key}={size}" for key, size in sizes.items()) or "..."
    wanted = math.prod(sizes.values())
    if degree == 1 < wanted:
        # A worker for each of the script's ranks might also give the run another global batch.
        raise Refusal(
            f"the script's {name}({given}) lets {wanted} workers compute each microbatch; give "
            f"--context-parallel {wanted}, which takes its place"
        )
    options = f"--shards {settings['cluster.shards']} --context-parallel {degree}"
    print(f"teson: {options} takes the place of the script's {name}({given})")
