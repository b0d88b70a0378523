"""For `teson doctor`: Triton needs a C compiler, Python's headers and a writable cache."""

from __future__ import annotations

import importlib
import sys

from teson.common.problems import words_of


def _kernel(number):  # type: ignore[no-untyped-def]
    pass


def main() -> None:
    try:
        triton, torch = map(importlib.import_module, ("triton", "torch"))
        if not torch.cuda.is_available():
            raise ImportError("this Python's torch finds no GPU")
    except ImportError as error:
        print(f"not checked: {error}")
        return
    try:
        triton.jit(_kernel).warmup(0, grid=(1,))
    except Exception as error:  # noqa: BLE001 - whatever its compilers raise
        sys.exit(
            "Triton cannot compile a kernel, as TRL and torch.compile do. It needs a C compiler, "
            f"Python's headers and a writable HOME or TRITON_CACHE_DIR. {words_of(error)}"
        )
    print(triton.__version__, "compiles a kernel")
