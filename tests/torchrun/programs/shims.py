"""Lets programs that were written for GPUs train offline on CPUs. Import it before them."""

import functools
import os
import signal
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

os.environ.update(
    HF_HOME=os.path.abspath("cache"),
    HF_HUB_DISABLE_TELEMETRY="1",
    HF_HUB_OFFLINE="1",
    TORCHDYNAMO_DISABLE="1",
)
FACTORIES = ("arange", "empty", "full", "ones", "randint", "tensor", "zeros")


def kill_at_step(step):
    """With KILL=1, rank 1 dies as this optimizer step ends, once in each working directory."""
    marker = Path("killed")
    if os.environ.get("KILL") != "1" or os.environ["RANK"] != "1" or marker.exists():
        return
    step = int(os.environ.get("KILL_AFTER", step))
    steps = Counter()  # One optimizer may call another.

    def count(optimizer, *_):
        steps[id(optimizer)] += 1
        time.sleep(float(os.environ.get("PAUSE", 0)))
        if steps[id(optimizer)] == step:
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    register_optimizer_step_post_hook(count)


def do_nothing(*_, **__):
    pass


def force(owner, name, **forced):
    """Overrides keyword arguments in every call of a function or method."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args, **keywords):
        return original(*args, **keywords | forced)

    setattr(owner, name, call)


def _cpu_if_gpu(value):
    is_named = isinstance(value, str | torch.device) and str(value).startswith(("cuda", "cpu:"))
    return "cpu" if is_named or type(value) is int else value


def _redirect(owner, name, keyword="device", position=None):
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args, **keywords):
        if keyword in keywords:
            keywords[keyword] = _cpu_if_gpu(keywords[keyword])
        args = [_cpu_if_gpu(arg) if index == position else arg for index, arg in enumerate(args)]
        return original(*args, **keywords)

    setattr(owner, name, call)


def cuda_to_cpu():
    """Sends what is meant for a GPU to the CPU, and what is meant for NCCL to gloo."""
    initialize = dist.init_process_group
    dist.init_process_group = lambda backend=None, **options: initialize("gloo", **options)
    force(DistributedDataParallel, "__init__", device_ids=None, output_device=None)
    torch.cuda.set_device = do_nothing
    torch.cuda.synchronize = lambda *_: None  # Dynamo rejects one function under both names.
    torch.Tensor.cuda = torch.Tensor.pin_memory = lambda tensor, *_, **__: tensor
    _redirect(torch.Tensor, "to", position=1)
    _redirect(torch.nn.Module, "to", position=1)
    _redirect(torch, "load", keyword="map_location")


def create_on_cpu():
    """Redirects `torch.zeros(device="cuda")` and the like, which TorchScript then rejects."""
    for name in FACTORIES:
        _redirect(torch, name)


def pose_as_accelerator():
    """Gives `torch.cpu` the functions with which programs report a GPU's memory."""
    torch.cpu.get_device_name = lambda *_: "cpu"
    torch.cpu.get_device_properties = lambda *_: SimpleNamespace(total_memory=1 << 34)
    torch.cpu.memory_stats = lambda *_: {}
    torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = do_nothing
    torch.cpu.current_device = lambda: 0


def allow_torchvision():
    """PyPI's torchvision cannot load its operators without CUDA, but its import needs two.

    Returns whether they were missing."""
    if torch.version.cuda:
        return False
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor a, Tensor b, float c) -> Tensor")
    return True
