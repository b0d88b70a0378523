"""`python zoo_reference.py NAME RUN …`: how far each run's first gradient is from eager PyTorch's.

A run has made one step of on_compiler.ONE_STEP_OF_SGD on two lanes of zoo.pair or zoo.keywords, so
its weights have moved by the learning rate times the gradient. Prints JSON.
"""

import json
import pathlib
import sys

import torch
import zoo

sys.path.append(str(pathlib.Path(__file__).parents[2] / "end_to_end"))
from checkpoint_file import newest

SEED, LANES, RATE = 1, 2, 1000


def gradients_of_pytorch(name):
    torch.manual_seed(SEED)
    module = getattr(zoo, name)().train()
    before = {key: buffer.clone() for key, buffer in module.named_buffers()}
    changes = dict.fromkeys(before, 0)
    count = 0
    for lane in range(LANES):
        inputs, targets = zoo.pair(0, lane, 0)
        if hasattr(module, "generate"):
            mean = module(input_ids=inputs, labels=targets, use_cache=False).loss
            targets = targets[:, 1:]
        else:
            mean = module(inputs, targets)
        counted = (targets != -100).sum()
        (mean * counted).backward()
        count += counted
        for key, buffer in module.named_buffers():
            changes[key] = changes[key] + (buffer - before[key]) / LANES
            buffer.copy_(before[key])
    buffers = {key: before[key] + changes[key] for key in before}
    return module, count, buffers


def errors(name, run):
    module, count, buffers = gradients_of_pytorch(name)
    meta, stored = newest(pathlib.Path(run) / "checkpoints")
    flat = torch.frombuffer(bytearray(stored), dtype=torch.float32)
    after = {p["name"]: flat[p["offset"] :][: p["elements"]] for p in meta["parameters"]}
    found, wanted = [], []
    for key, parameter in module.named_parameters():
        assert (key in after) == parameter.requires_grad, key
        if parameter.requires_grad:
            found.append((parameter.detach().flatten() - after.pop(key)) / RATE)
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            wanted.append(gradient.flatten() / count)
    found, wanted = torch.cat(found), torch.cat(wanted)
    off = [(value - buffers[key].flatten()).abs().max().item() for key, value in after.items()]
    return {"gradient": ((found - wanted).norm() / wanted.norm()).item(), "buffers": off}


if __name__ == "__main__":
    names, runs = sys.argv[1::2], sys.argv[2::2]
    print(json.dumps([errors(name, run) for name, run in zip(names, runs)]))
