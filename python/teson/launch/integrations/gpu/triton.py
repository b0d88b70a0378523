"""Makes all workers run a Triton kernel with the same configuration, and on whole weights."""

from __future__ import annotations

import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from teson.launch.compat import TRITON, Original
from teson.launch.runtime import kernels, notes


def adapt_launches(_: ModuleType) -> None:
    """Passes gathered weights to Triton's kernels.

    Otherwise a kernel's call of `data_ptr()` would keep the weights gathered for the whole step."""

    @TRITON.wrap("triton.runtime.jit:KernelInterface.__getitem__")
    def with_grid(original: Original, kernel: object, grid: object) -> Callable[..., Any]:
        from teson.launch.tensor.sharded_tensor import full_tensor

        def launch(*arguments: Any, **keywords: Any) -> object:
            run = original(kernel, grid)
            return run(
                *map(full_tensor, arguments),
                **{name: full_tensor(value) for name, value in keywords.items()},
            )

        return launch


class _PinnedChoices(dict[object, object]):
    """An autotuner's cache. It keeps the choice of the first worker that has tuned for a key."""

    def __init__(self, kernel: Callable[..., object]) -> None:
        self._name = kernel.__module__, kernel.__qualname__
        self.timed: list[object] = []  # the configurations that were timed for the next key

    def __setitem__(self, key: object, fastest: object) -> None:
        timed, self.timed = self.timed, []
        if fastest in timed:
            note = "triton", self._name, key, len(timed)
            fastest = timed[notes.agree(note, lambda: timed.index(fastest))]
        super().__setitem__(key, fastest)


def adapt_autotuner(_: ModuleType) -> None:
    """Pins the autotuner's choices for the run.

    Workers that time their kernels choose differently, and the differing results would look like
    faulty hardware. With --deterministic, separate runs must agree too, so nothing is timed."""

    def run_untimed(kernel: Callable[[], object], **_: object) -> list[float]:
        kernel()
        return [0.0] * 3  # the median time and two quantiles

    @TRITON.wrap("triton.runtime.autotuner:Autotuner.__init__")
    def initialize(
        original: Original, tuner: Any, /, *arguments: object, **keywords: object
    ) -> None:
        original(tuner, *arguments, **keywords)
        tuner.cache = _PinnedChoices(tuner.base_fn)
        tuner.cache_results = False  # Since 3.4, Triton can keep timings on disk.

    @TRITON.wrap("triton.runtime.autotuner:Autotuner._bench")
    def time(original: Original, tuner: Any, /, *arguments: object, **keywords: object) -> object:
        is_pinned = isinstance(tuner.cache, _PinnedChoices)
        if is_pinned and "TESON_DETERMINISTIC" not in os.environ and kernels.takes_newest():
            tuner.cache.timed.append(keywords["config"])
        else:
            tuner.do_bench = run_untimed
        return original(tuner, *arguments, **keywords)
