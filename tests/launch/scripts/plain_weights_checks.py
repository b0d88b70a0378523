"""Prints the gradients of many uses of linear layers, which must not depend on the shards.

It also prints how many operators have passed through Python, and the most weights that were alive.
"""

import contextlib
import functools
import hashlib
from unittest import mock

import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import teson
from teson.launch.tensor import shard_group, sharded_tensor

WIDTH = 32
STOCK = nn.Linear.forward  # The first item replaces it for good.
job = teson.join()


class Block(nn.Module):
    """A norm's scale, a trained layer, and a frozen one."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.rand(WIDTH) + 1)
        self.trained = nn.Linear(WIDTH, WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH, bias=False).requires_grad_(False)

    def forward(self, x):
        return x + self.frozen(self.trained(self.scale * x).tanh())


def ordinary(model, x):
    return model(x)


def checkpointed(model, x, use_reentrant=False, **options):
    for block in model:
        x = checkpoint(block, x, use_reentrant=use_reentrant, **options)
    return x


def selective(model, x):
    saved = [torch.ops.aten.mm.default, torch.ops.aten.as_strided.default]
    return checkpointed(model, x, context_fn=lambda: create_selective_checkpoint_contexts(saved))


def tied(model, x):
    """The order in which five gradients of one weight are added shows in their bits."""
    block = model[0]
    x = block(block(x @ block.trained.weight) @ block.trained.weight)
    return block(x) + block.scale.square().sum()


def hooked(model, x):
    layer = model[0].trained
    factors = {id(layer.weight): 3}
    with (
        layer.weight.register_hook(torch.sign),
        layer.register_forward_hook(lambda own, _, y: y * factors[id(own.weight)]),
    ):
        model[0](x).sum().backward()
    return model[1](x)


def penalized(model, x):
    return torch.autograd.grad(model[:2](x).square().sum(), x, create_graph=True)[0]


def taught(model, x):
    with torch.inference_mode():
        target = model[0](x)
    return model[:2](x) - target.clone()


def distilled(model, x):
    """The teacher's kernel for a strided input depends on whether its weight is trained."""
    with torch.no_grad():
        target = model[0].trained(x.transpose(0, 1)).transpose(0, 1) + model[2:](x)
    return model[:2](x) - target


def modified(model, x):
    hidden = x + 1
    output = model[0].trained(hidden)
    hidden.zero_()
    try:
        output.sum().backward()
    except RuntimeError as error:
        assert "has been modified" in str(error)
        return model[1](x)
    raise AssertionError("autograd has missed an in-place change")


def within(context, function):
    def call(model, x):
        with context():
            return function(model, x)

    return call


autocast = functools.partial(torch.autocast, "cpu", torch.bfloat16)
uncached = functools.partial(autocast, cache_enabled=False)
CASES = {
    "ordinary": ordinary,
    "checkpointed": checkpointed,
    "uncached": within(uncached, checkpointed),
    "cached": within(autocast, ordinary),
    "cached_checkpointed": within(autocast, checkpointed),
    "one_region": lambda model, x: checkpoint(model, x, use_reentrant=False),
    "reentrant": functools.partial(checkpointed, use_reentrant=True),
    "selective": selective,
    "strided": lambda model, x: model[0].trained(x.transpose(0, 1)),
    "tied": tied,
    "tied_cached": within(autocast, tied),
    "tied_uncached": within(uncached, tied),
    "hooked": hooked,
    "penalized": penalized,
    "penalized_cached": within(autocast, penalized),
    "taught": taught,
    "taught_cached": within(autocast, taught),
    "distilled": distilled,
    "distilled_cached": within(autocast, distilled),
    "distilled_uncached": within(uncached, distilled),
    "modified": modified,
    "offloaded": within(torch.autograd.graph.save_on_cpu, ordinary),
    "mapped": lambda model, x: torch.vmap(model[0])(x),
    "patched": ordinary,
}


def check(name, function):
    torch.manual_seed(0)
    model = job.shard(nn.Sequential(*(Block() for _ in range(16))))
    job.keep(model=model)

    def compute(_):
        buffers, alive = [], [0]
        allocate = shard_group.buffer_for

        def buffer_for(size, device):
            buffer = allocate(size, device)
            if size > WIDTH * WIDTH:
                buffers.append(StorageWeakRef(buffer.untyped_storage()))
                alive.append(sum(not each.expired() for each in buffers))
            return buffer

        with (
            mock.patch.object(shard_group, "buffer_for", buffer_for),
            mock.patch.object(sharded_tensor, "_rule_for", wraps=sharded_tensor._rule_for) as rule,
        ):
            x = torch.randn(2, 3, WIDTH, requires_grad=True)
            function(model, x).float().square().mean().backward()
        print(f"COST {name} {rule.call_count} {max(alive)}")

    patch = mock.patch.object(nn.Linear, "forward", lambda layer, x: 2 * STOCK(layer, x))
    with patch if name == "patched" else contextlib.nullcontext():
        for _ in job.steps(range(2)):
            job.accumulate(compute, [0, 1])
    gradients = (each.grad.numpy() for each in model.parameters() if each.grad is not None)
    print("GRADIENTS", name, hashlib.sha256(b"".join(map(bytes, gradients))).hexdigest())


for each in CASES.items():
    check(*each)
