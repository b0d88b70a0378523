"""loop.py FEATURE...: a hand-written loop in fp32 and bf16, which prints a hash of its weights."""

import hashlib
import os
import sys

import stand_ins
import torch

import teson
from teson.common import devices
from teson.launch.step import gpu_memory

devices.STAGED_BYTES = 10_000  # so that tensors take several chunks
has = set(sys.argv[1:])
if "settings" in has:
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"
    torch.backends.fp32_precision = "tf32"
    torch._C._set_deterministic_algorithms(True, warn_only=True)
    torch.backends.cudnn.benchmark = True
if "unreplaced" in has:
    stand_ins.no_replacement()
if "large" in has:
    gpu_memory.LARGE_GRADIENT_SHARE = 0
if "full" in has:
    gpu_memory.USABLE_SHARE = 0
kernel = stand_ins.autotuned() if "autotuned" in has else torch.clone
kernel = stand_ins.atomics if "atomics" in has else kernel

job = teson.join()
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(n, m) for n, m in ((9, 301), (301, 301), (301, 3))))
model[1].bfloat16()
model = job.shard(model.to(job.device))
job.keep(model=model, held=(held := {}))


def train(batch):
    hidden = model[1](model[0](batch.to(job.device)).bfloat16()).float()
    hidden.register_hook(kernel)
    model[2](hidden).sin().mean().backward()
    if "reads" in has:
        model[0].bias.grad.norm()


for step in job.steps(range(8)):
    job.accumulate(train, torch.randn(2 if step == 6 else 7 if "many" in has else 3, 4, 9))
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter -= 0.1 * parameter.grad + 0.05 * held.get(name, 0)
    held["1.weight"] = model[1].weight.grad.detach()  # It outlives its step, as do the next ones.
    model[1:].zero_grad()
    model[0].zero_grad(set_to_none=step % 2 == 0)

weights = b"".join(
    each.detach().view(torch.uint8).cpu().numpy().tobytes() for each in model.parameters()
)
print("RESULT", hashlib.sha256(weights).hexdigest())
print(
    f"SETTINGS rank={os.environ.get('TESON_WORKER_RANK')}",
    f"gpu={torch.cuda.get_device_properties().pci_bus_id}",
    torch.backends.cuda.matmul.fp32_precision,
    f"deterministic={torch.are_deterministic_algorithms_enabled()}",
    f"warn_only={torch.is_deterministic_algorithms_warn_only_enabled()}",
    f"benchmark={torch.backends.cudnn.benchmark}",
    f"flash={os.environ.get('FLASH_ATTENTION_DETERMINISTIC')}",
)
