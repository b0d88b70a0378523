"""A rank that runs an exported model on Python's batches.

The model's module is not built here. python/engines/libtorch/compiled_rank.cpp is the other half.
"""

from __future__ import annotations

import ctypes
import json
import sys
from typing import Any

from teson.common.library import open_library, reporting, run_rank

_OPEN = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_char_p)
_PLACE = (ctypes.c_bool, ctypes.c_int64, ctypes.c_int32, ctypes.c_int32, ctypes.c_uint32)
_PACK = ctypes.CFUNCTYPE(ctypes.c_bool, *_PLACE, ctypes.c_char_p, ctypes.c_void_p)


class _Callbacks(ctypes.Structure):
    _fields_ = [("open", _OPEN), ("pack", _PACK)]


class _Packer:
    """It imports torch only once the process belongs to its parent, since that takes seconds."""

    def open(self, settings: bytes) -> None:
        from teson.training.models.batch_checks import RepeatedBatch
        from teson.training.models.batches import open_batches
        from teson.training.models.user_code import seed_all

        parsed = json.loads(settings)
        seed_all(parsed["train.seed"] % 2**32)
        self._batches = open_batches(parsed)
        self._checked = RepeatedBatch(self._batches, parsed)
        self._allows_hooks = all(
            parsed[f"cluster.{kind}_parallel"] == 1 for kind in ("tensor", "context", "pipeline")
        )
        # Python's shape functions describe CUDA's kernels, and would replace libtorch's in a
        # capture. rank_torch.so loads with one version of torch only, so this name holds.
        registrations: Any = sys.modules["torch._meta_registrations"]
        registrations._meta_lib_dont_use_me_use_register_meta._destroy()

    def pack(
        self,
        training: bool,
        step: int,
        lane: int,
        microbatch: int,
        seed: int,
        signature: bytes,
        address: int,
    ) -> None:
        from teson.training.models.user_code import seed_all

        from .batch_layout import pack

        batches = self._batches
        assert batches is not None
        seed_all(seed)
        place = (step, lane, microbatch)
        batch = self._checked.training(*place) if training else batches.validation(step)
        pack(batch, signature.decode(), address, suggests_hooks=self._allows_hooks)


def main() -> None:
    library, refusal = open_library(with_libtorch=True)
    if refusal:
        raise refusal
    packer = _Packer()
    opens, packs = reporting(library, packer.open), reporting(library, packer.pack)
    run_rank(library, "teson_run_compiled_rank", _Callbacks(_OPEN(opens), _PACK(packs)))


if __name__ == "__main__":
    main()
