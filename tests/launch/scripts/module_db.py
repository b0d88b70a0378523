"""Trains every module of PyTorch's module_db, and writes each one's losses to a file.

With `plain` after the file's name, it never imports Tesón.
"""

import json
import pathlib
import sys
import types

import torch
from torch.testing._internal.common_modules import module_db

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "support/models"))
from module_db_models import RATE, Together, samples_of  # noqa: E402

if "plain" in sys.argv:
    job = types.SimpleNamespace(keep=dict, steps=iter, once=lambda f: f(), shard=lambda m: m)
    job.accumulate = lambda function, items: [function(item) for item in items]
else:
    import teson

    job = teson.join()

model = Together({name: each for info in module_db for name, each in samples_of(info).items()})
with torch.no_grad():
    model(1.0)  # Lazy modules get their shapes.
model = job.shard(model)
# At a higher rate, the trained inputs of BCELoss leave its domain.
optimizer, losses = torch.optim.SGD(model.parameters(), RATE / 10, momentum=0.5), []
job.keep(model=model, optimizer=optimizer, losses=losses)


def train(scale):
    torch.manual_seed(0)
    found = {name: torch.as_tensor(sample(scale)) for name, sample in model.items()}
    sum(found.values()).backward()
    return {name: float(loss.detach()) for name, loss in found.items()}


for step in job.steps(range(3)):
    losses.extend(job.accumulate(train, [0.9 - step / 10, 0.5]))
    optimizer.step()
    optimizer.zero_grad()
job.once(lambda: pathlib.Path(sys.argv[1]).write_text(json.dumps(losses)))
