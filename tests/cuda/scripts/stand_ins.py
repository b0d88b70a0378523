"""Stand-ins for kernels outside torch, since the mock runs no cubin."""

import collections
import ctypes
import functools
import os
import sys
import time
import types

import torch


@functools.cache
def bitsandbytes():
    """Its own Python kernels take the place of those for CUDA."""
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    sys.modules["bitsandbytes.backends.cuda.ops"] = types.ModuleType("ops")
    from bitsandbytes.backends.cpu import ops

    update = ops._optimizer_update_8bit_blockwise_cpu
    torch.library.register_kernel("bitsandbytes::optimizer_update_8bit_blockwise", "cuda", update)


# The name hides it from the census, which would undo a microbatch's counts.
_teson_tally = collections.Counter()


def tally():
    """Returns what one_rank.py has counted in this step."""
    return _teson_tally


def atomics(gradient):
    return gradient * (1 + int.from_bytes(os.urandom(3), "little") / 2**26)


def autotuned():
    """Triton's own autotuner, on a kernel whose speed depends on the GPU."""
    import triton
    from triton.runtime import autotuner

    blocks = []

    def kernel(gradient, block, **_):
        if block == 1024:
            raise triton.OutOfResources(2, 1, "shared memory")
        blocks.append(block)
        return gradient * (1 + block / 1024)

    def benchmark(call, **_):
        call()
        return [blocks[-1] * (-1) ** int(os.environ["CUDA_VISIBLE_DEVICES"])] * 3

    kernel.run = kernel
    configurations = [triton.Config({"block": block}) for block in (1024, 32, 64)]
    tuner = autotuner.Autotuner(kernel, ["x"], configurations, [], None, None, do_bench=benchmark)
    return tuner.run


def no_replacement():
    """A replacement never gets past this."""
    from teson.launch.runtime import process  # A fork server does not have the package.

    if not getattr(process.current, "is_first_try", True):
        time.sleep(3600)


@functools.cache
def counts():
    """mock::Counts."""
    return (ctypes.c_int64 * 8).in_dll(ctypes.CDLL(None), "mock_cuda_counts")


def sent_bytes():
    return counts()[7]
