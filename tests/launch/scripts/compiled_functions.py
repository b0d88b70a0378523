"""Compiled functions that use or change parameters in unusual ways. It writes the results to the
file in its argument, and they must not depend on the number of shards."""

import json
import pathlib
import sys

import torch
from torch import nn

import teson
from teson.launch.integrations import dynamo

job = teson.join()
dynamo.SEGMENT_ELEMENTS_MIN = 100


def compiled(function, backend="aot_eager"):
    return torch.compile(function, backend=backend)


def with_teacher(model, x):
    with torch.inference_mode():
        target = model(x + 1)
    return model(x) - target.clone()


def through_data(model):
    for each in model.parameters():
        each.data.add_(each.grad, alpha=-0.01)


def rebinding(model):
    for each in model.parameters():
        each.data = each.data * 0.9


@torch.no_grad()
def on_the_leader_first(model):
    job.once(lambda: first_layer(model).item())
    first_layer(model)


def changing_a_saved_tensor(model, x):
    try:
        compiled(lambda: model(x).exp())().add_(1).sum().backward()
    except RuntimeError as error:
        assert "has been modified" in str(error), error
        return model(x)
    raise AssertionError("the change was not noticed")


def train(forward=lambda model, x: model(x), update=lambda _: None, activation=nn.Tanh):
    torch.manual_seed(0)
    model = job.shard(
        nn.Sequential(nn.Linear(8, 8), activation(), nn.Linear(8, 8), nn.Linear(8, 8))
    )
    model[0].bias.factor = 3.0
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    job.keep(model=model, optimizer=optimizer)
    for items in job.steps([[0, 1]] * 2):
        job.accumulate(lambda _: forward(model, torch.randn(4, 8)).square().sum().backward(), items)
        update(model)
        optimizer.step()
        optimizer.zero_grad()
    return [each.double().sum().item() for each in model.parameters()]


first_layer = compiled(lambda model: model[0](torch.ones(8)).sum())
found = {
    "vmap": train(compiled(lambda model, x: torch.vmap(model)(x))),
    "grad": train(compiled(lambda model, x: torch.func.grad(lambda x: model(x).sum())(x), "eager")),
    "teacher": train(compiled(with_teacher)),
    "attribute": train(compiled(lambda model, x: model(x) * getattr(model[0].bias, "factor", 1))),
    "saved tensor": train(changing_a_saved_tensor),
    "data": train(update=compiled(through_data)),
    "rebinding": train(update=compiled(rebinding, "eager")),
    "clip": train(update=compiled(lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.1))),
    "leader": train(update=on_the_leader_first),
}
if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript.
    found["TorchScript"] = train(activation=lambda: torch.jit.script(nn.Tanh()))
job.once(lambda: pathlib.Path(sys.argv[1]).write_text(json.dumps(found, indent=1)))
