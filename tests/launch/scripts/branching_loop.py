"""A loop whose rate, length and output are arguments. With --plain it never imports Tesón.

The variable BUG names a step whose microbatches raise, and AFTER one that raises after its update.
"""

import argparse
import os
import pathlib
import time
import types

import torch

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=pathlib.Path)
parser.add_argument("--rate", type=float, default=0.01)
parser.add_argument("--max_steps", type=int, default=12)
parser.add_argument("--plain", help="the export of a step to go on from, as STEP:FOLDER")
args = parser.parse_args()
if args.plain is None:
    import teson

    job = teson.join()
else:
    job = types.SimpleNamespace(keep=lambda **_: None, steps=iter, once=lambda f: f())
    job.accumulate = lambda function, items: [function(item) for item in items]

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=args.rate)
data = torch.randn(64, 2, 3, 4)
job.keep(model=model, optimizer=optimizer)
first = 1
if args.plain:
    from safetensors.torch import load_file

    done, folder = args.plain.split(":")
    first = int(done) + 1
    model.load_state_dict(load_file(f"{folder}/model.safetensors"))
    optimizer.load_state_dict(torch.load(f"{folder}/optimizer.pt"))
    optimizer.param_groups[0]["lr"] = args.rate


def backward(batch):
    if os.environ.get("BUG") == str(step):
        raise KeyError(f"no sample in step {step}")
    (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()


def save():
    args.out.parent.mkdir(exist_ok=True)
    torch.save(model.state_dict(), args.out)


for step in job.steps(range(first, args.max_steps + 1)):
    job.accumulate(backward, data[step % len(data)])
    optimizer.step()
    optimizer.zero_grad()
    assert os.environ.get("AFTER") != str(step)
    time.sleep(float(os.environ.get("PAUSE", 0)))
job.once(save)
