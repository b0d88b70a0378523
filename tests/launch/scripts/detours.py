"""detours.py KIND...: for each kind, a loop in whose sixth step one microbatch takes another path.

With `large`, the first matrix is most of the model. With `mutates` or `rebinds`, items change.
"""

import hashlib
import sys

import torch

import teson
from teson.launch.step import sharding
from teson.launch.tensor.shard_group import ShardGroup

sharding.SCHEDULE_BACKOFF = 1
job, meet = teson.join(), ShardGroup._exchange_requests
ShardGroup._exchange_requests = lambda group, *rest: (
    group.in_wave and print("MEET", file=sys.__stdout__),
    meet(group, *rest),
)[1]


def train(kind, width):
    torch.manual_seed(0)
    table = torch.nn.Embedding(70_400 if kind == "large" else 16, width)
    model = torch.nn.Sequential(table, *(torch.nn.Linear(width, width) for _ in range(6)))
    model = job.shard(model.to(job.device))
    job.keep(
        model=model, optimizer=(optimizer := torch.optim.AdamW(model.parameters(), foreach=True))
    )
    paths = {
        "skips": [1, 2, 4, 5],
        "longer": [1, 2, 3, 4, 5, 6],
        "idle": [],
        "reversed": [5, 4, 3, 2, 1],
    }

    def compute(item):
        if kind == "rebinds":
            item[0] = item[0] // 2
        ids, detours = item
        print("PASS", file=sys.__stdout__)
        if not (path := paths.get(kind, [1, 1, 5]) if detours else range(1, 6)):
            return 0.0
        hidden = table((ids.floor_divide_(2) if kind == "mutates" else ids).to(job.device))
        for layer in path:
            hidden = model[layer](hidden).tanh()
        (loss := hidden.sum()).backward()
        return loss.item()

    for step in job.steps(range(8)):
        print("STEP", file=sys.__stdout__)
        job.accumulate(
            compute,
            [[torch.randint(len(table.weight), (99,)), (step, n) == (5, 1)] for n in range(4)],
        )
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    weights = b"".join(each.detach().cpu().numpy().tobytes() for each in model.parameters())
    print("RESULT", hashlib.sha256(weights).hexdigest())


for number, kind in enumerate(sys.argv[1:]):
    train(kind, 16 + number)  # Each width has a schedule of its own.
