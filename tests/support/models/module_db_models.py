"""The modules of PyTorch's module_db, with its sample inputs, as models that a job can train.

`python module_db_models.py choose [NAME …]` finds each one's route, and writes ROUTE.pt for each.
`python module_db_models.py compare ROUTE` compares the run in that folder with a plain loop.
"""

import copy
import json
import pathlib
import sys

import torch
from torch import nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

SAMPLES_MAX = 8  # of a module; some have hundreds
STEPS, RATE = 3, 0.01


class Sample(nn.Module):
    """The first input is trained too, so that a module without parameters has a backward pass."""

    def __init__(self, kind, options, inputs):
        super().__init__()
        options, inputs = copy.deepcopy((options, inputs))
        self.inner = kind(*options[0], **options[1]).float()
        self.leaves, self.nest = tree_flatten(inputs)
        first = self.leaves[0]
        is_trained = first.is_floating_point() and first.numel()
        self.first = nn.Parameter(first.detach().clone()) if is_trained else None

    def forward(self, scale):
        first = self.leaves[0] if self.first is None else self.first * scale
        args, kwargs = tree_unflatten([first, *self.leaves[1:]], self.nest)
        loss = 0
        for output in tree_leaves(self.inner(*args, **kwargs)):
            if output is not None and output.is_floating_point() and output.numel():
                loss = loss + (output.flatten() * torch.arange(output.numel()).cos()).mean()
        return loss


class Together(nn.ModuleDict):
    def __init__(self, samples):
        samples = torch.load(samples, weights_only=False) if isinstance(samples, str) else samples
        super().__init__({name: Sample(*sample) for name, sample in samples.items()})

    def forward(self, scale):
        return sum(sample(scale) for sample in self.values()), 1


def scale_at(step, lane=0, microbatch=0):
    return (torch.tensor(0.9 - step / 10),)


def batch(step, lane, microbatch):
    pathlib.Path(f"seed-{step}").write_text(str(torch.initial_seed()))
    return scale_at(step)


def samples_of(info):
    torch.manual_seed(0)
    options = {"device": "cpu", "dtype": torch.float32, "requires_grad": False, "training": True}
    found = info.module_inputs_func(info, **options)
    picked = {len(found) * i // SAMPLES_MAX for i in range(SAMPLES_MAX)}
    samples = {}
    for i in sorted(picked):
        calls = [(c.args, c.kwargs) for c in (found[i].constructor_input, found[i].forward_input)]
        samples[f"{info.module_cls.__name__}_{i}"] = (info.module_cls, *calls)
    return {name: sample for name, sample in samples.items() if is_finite(sample)}


def is_finite(sample):
    """Some samples lie outside their loss's domain, so PyTorch cannot train on them either."""
    model = Sample(*sample)
    loss = model(*scale_at(0))
    if torch.is_tensor(loss) and loss.requires_grad:
        loss.backward()
    found = [torch.as_tensor(loss), *(p.grad for p in model.parameters() if p.grad is not None)]
    return all(x.isfinite().all() for x in found)


def choose(*names):
    from in_process import choose_route
    from torch.testing._internal.common_modules import module_db

    groups, routes = {}, {}
    for info in module_db:
        name = info.module_cls.__name__
        if not names or name in names:
            samples = samples_of(info)
            found = choose_route(lambda samples=samples: Together(samples), scale_at)
            assert found["route"] == "hooks" or "match" in found["checked"], (name, found)
            print(f"    {name}: {found['route']} {found['reason']}", flush=True)
            groups.setdefault(found["route"], {}).update(samples)
            routes[name] = found["route"]
    for route, samples in groups.items():
        torch.save(samples, f"{route}.pt")
    pathlib.Path("routes.json").write_text(json.dumps(routes))


def compare(route):
    import teson

    torch.manual_seed(1)
    model = Together(f"{route}.pt")
    with torch.no_grad():
        model.eval()(*scale_at(0))  # initializes lazy modules
    trained, optimizer = copy.deepcopy(model), torch.optim.SGD(model.train().parameters(), RATE)
    lines = pathlib.Path(route, "metrics.jsonl").read_text().splitlines()
    assert len(lines) == STEPS
    for step, line in enumerate(lines):
        torch.manual_seed(int(pathlib.Path(f"seed-{step}").read_text()))
        optimizer.zero_grad()
        loss, _ = model(*scale_at(step))
        loss.backward()
        optimizer.step()
        torch.testing.assert_close(json.loads(line)["loss"], loss.item(), rtol=1e-5, atol=1e-5)
    teson.load(route, trained)
    torch.testing.assert_close(trained.state_dict(), model.state_dict(), rtol=1e-5, atol=1e-6)


if __name__ == "__main__":
    {"choose": choose, "compare": compare}[sys.argv[1]](*sys.argv[2:])
