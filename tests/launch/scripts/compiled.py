"""Trains a compiled model in several ways. Arguments: a file for the results, the backend, and the
ways to try (default: all). A second file, with "-held" appended, says how many bytes of gathered
weights the leader has held at most."""

import hashlib
import json
import pathlib
import sys

import torch
import torch._dynamo
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.checkpoint import checkpoint

import teson
from teson.launch.integrations import dynamo
from teson.launch.tensor import shard_group

path, backend, *ways = sys.argv[1:]
job, found, held, buffers = teson.join(), {}, {}, []
dynamo.SEGMENT_ELEMENTS_MIN = 2 * 64 * 64
allocate = shard_group.buffer_for


def watched(size, device):
    data = allocate(size, device)
    buffers.append((StorageWeakRef(data.untyped_storage()), size))
    held[way] = max(held.get(way, 0), sum(n for each, n in buffers if not each.expired()))
    return data


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, 64), nn.Linear(64, 11, bias=False)
        self.head.weight = self.embedding.weight
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(16))
        self.layers[4:12].requires_grad_(way != "frozen")

    def forward(self, ids):
        hidden = self.embedding(ids)
        if way == "graph_break":
            hidden = hidden * self.layers[0].bias.tolist()[0]
            hidden = (
                torch.compiler.disable(self.head.forward, recursive=False)(hidden)
                @ self.head.weight
            )
        for layer in self.layers:
            if way in ("checkpoint", "blocks"):
                hidden = hidden + checkpoint(layer, hidden, use_reentrant=False).tanh()
            else:
                hidden = hidden + layer(hidden).tanh()
        return self.head(hidden)


def train():
    torch.manual_seed(0)
    torch.compiler.reset()
    model = job.shard(Model().to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    job.keep(model=model, optimizer=optimizer)
    options = {"backend": backend, "fullgraph": way != "graph_break", "dynamic": way == "dynamic"}
    forward = torch.compile((lambda ids: model(ids)) if way == "closure" else model, **options)
    if way == "blocks":
        forward = model
        for layer in model.layers:
            layer.forward = torch.compile(layer.forward, **options)
    update = torch.compile(optimizer.step, backend=backend) if way == "update" else optimizer.step
    decay = torch.compile(lambda weight: weight.mul_(0.9).sum(), backend=backend)

    def compute(length):
        ids = torch.randint(11, (length if way == "dynamic" else 5,)).to(job.device)
        with torch.autocast(job.device.type, torch.bfloat16, enabled=way == "autocast"):
            loss = nn.functional.cross_entropy(forward(ids).float(), ids.roll(1))
        loss.backward()
        return loss.item()

    @torch.inference_mode()
    def evaluate(_):
        return forward(torch.arange(5).to(job.device)).sum().item()

    losses = []
    for lengths in job.steps([[3, 4, 5]] * 3):
        shard_group.buffer_for = watched
        losses += job.accumulate(compute, lengths)
        shard_group.buffer_for = allocate
        update()
        optimizer.zero_grad()
        decay(model.head.weight.detach())
    losses += job.map(evaluate, range(3)) if way == "closure" else []
    data = b"".join(each.detach().cpu().numpy().tobytes() for each in model.parameters())
    return {"losses": losses, "weights": hashlib.sha256(data).hexdigest()}


for way in (
    ways or "whole frozen closure graph_break checkpoint blocks autocast dynamic update".split()
):
    found[way] = train()
job.once(lambda: pathlib.Path(path).write_text(json.dumps(found, indent=1)))
job.once(lambda: pathlib.Path(f"{path}-held").write_text(json.dumps(held)))
