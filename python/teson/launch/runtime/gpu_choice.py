"""Makes one GPU visible to each worker, so that "cuda:0" and device_map="auto" just work."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from teson.launch import compat
from teson.notices import Cost, show

from .process import Process

_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def show_one_gpu(worker: Process) -> None:
    """Hides all GPUs but the least used GPU, or all GPUs if the job runs on CPUs.

    Ties are broken by rank, so that the same shard of each replica sits on the same network rail.
    """
    if worker.settings["train.device"] != "cuda":
        _show("")
        return
    import torch

    if not torch.version.cuda and not torch.version.hip:
        return
    compat.TORCH_GPU.check()
    if torch.version.hip:
        variable = "HIP_VISIBLE_DEVICES"
        count = torch.cuda._device_count_amdsmi()
    else:
        variable = "CUDA_VISIBLE_DEVICES"
        count = torch.cuda._device_count_nvml()
    # With MIG or without amdsmi, only the GPU runtime knows the count. The runtime reads the
    # variables only once, so a child process asks.
    if count < 0:
        code = "import torch; print(torch.cuda.device_count())"
        count = int(subprocess.check_output([sys.executable, "-c", code]).split()[-1])

    if count:
        visible = os.environ.get(variable) or os.environ.get("CUDA_VISIBLE_DEVICES")
        if visible:
            names = visible.split(",")[:count]
        else:
            names = [str(index) for index in range(count)]
        count = len(names)  # With ROCR_VISIBLE_DEVICES, torch has counted that list instead.
        first = int(os.environ.get("TESON_WORKER_RANK", "0")) % count
        names = names[first:] + names[:first]
        texts = (ctypes.c_char_p * count)(*(name.encode() for name in names))
        os.environ[variable] = names[worker.library.teson_choose_gpu(count, texts)]
        os.environ["CUDA_VISIBLE_DEVICES"] = os.environ[variable]  # vLLM requires equal values.
        _keep_choice(worker.pid)


def show_first_gpu(device: str) -> None:
    """Hides all GPUs but the first visible one, or all GPUs unless `device` is "cuda"."""
    visible = os.environ.get("HIP_VISIBLE_DEVICES") or os.environ.get("CUDA_VISIBLE_DEVICES", "0")
    _show(visible.split(",")[0] if device == "cuda" else "")


def _show(gpus: str) -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = gpus
    # Beside either of ROCm's own variables, torch for ROCm ignores CUDA's.
    if "HIP_VISIBLE_DEVICES" in os.environ or "ROCR_VISIBLE_DEVICES" in os.environ:
        os.environ["HIP_VISIBLE_DEVICES"] = gpus


@contextmanager
def no_gpu_yet(worker: Process) -> Iterator[None]:
    """Surrounds a standby's imports. Exits if an import starts CUDA, which would fix the GPU."""
    if worker.settings["train.device"] != "cuda":
        show_one_gpu(worker)
        yield
        return
    import torch

    def give_up(*_: object) -> None:
        show(Cost("no standby, since the imports may initialize the GPU"))
        os._exit(1)

    if not torch.version.cuda:
        give_up()

    # With NVML, `torch.cuda.is_available()` does not initialize the driver.
    first = (os.environ.get("CUDA_VISIBLE_DEVICES") or "0").split(",")[0]
    meanwhile = {"CUDA_VISIBLE_DEVICES": first, "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    before = {name: os.environ[name] for name in meanwhile if name in os.environ}
    os.environ.update(meanwhile)
    with compat.TORCH_GPU.wrapping("torch._C:_cuda_init", give_up):
        yield
    # `cuDeviceGetCount` fails unless the driver has been initialized.
    if ctypes.CDLL("libcuda.so.1").cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0:
        give_up()
    for name in meanwhile:
        os.environ.pop(name, None)
    os.environ.update(before)


def _keep_choice(pid: int) -> None:
    """Ignores the script's own choice of GPUs, with a message.

    Once CUDA is initialized, the script may change the variables for its child processes."""
    import torch

    chosen = dict(os.environ)

    @compat.PYTHON.wrap("os:_Environ.__setitem__")
    def assign(
        original: compat.Original, environment: object, name: str, value: str | None
    ) -> None:
        if name in _VARIABLES and os.getpid() == pid and not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            print(
                f"teson: ignoring the script's change of {name}, since each worker has a GPU of "
                "its own. To choose GPUs, set it for `teson launch`",
                file=sys.stderr,
            )
            if (value := chosen.get(name)) is None:
                return
        original(environment, name, value)
