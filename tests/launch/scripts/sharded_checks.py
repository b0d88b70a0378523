"""Trains with every optimizer of torch, and uses weights in many ways. It writes what it has found
to a file, which must not depend on the number of shards.

Arguments: that file, and then parts of the names of the optimizers to try (default: all).
"""

import copy
import hashlib
import inspect
import io
import json
import os
import pathlib
import sys

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import teson
from teson.launch.step import sharding

job = teson.join()
found = {}
WIDE, NARROW = 4097, 33
if os.environ.get("SLICED"):  # Four shards then slice both large matrices.
    WIDE, NARROW, sharding.SLICED_ELEMENTS_MIN = 4096, 32, 0


def sha(*tensors):
    data = (each.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes() for each in tensors)
    return hashlib.sha256(b"".join(data)).hexdigest()[:16]


class Model(nn.Module):
    """Its path depends on the item. It has tied weights, and a matrix that travels in pieces."""

    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, NARROW), nn.Linear(NARROW, 11, bias=False)
        self.head.weight = self.embedding.weight
        self.up, self.down = nn.Linear(NARROW, WIDE), nn.Linear(WIDE, NARROW)
        self.experts = nn.ModuleList(nn.Linear(NARROW, NARROW) for _ in range(4))
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.down.bias.requires_grad = False

    def forward(self, ids, expert):
        hidden = self.embedding(ids)
        for _ in range(1 + expert % 2):
            hidden = checkpoint(lambda x: self.down(self.up(x).tanh()), hidden, use_reentrant=False)
        return self.head(self.experts[expert](hidden) * self.scale)


class Coupled(torch.optim.Optimizer):
    """One step size for all parameters, as in Prodigy, with noise, and state of its own making."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        parameters = [each for each in self.param_groups[0]["params"] if each.grad is not None]
        size = sum((each.grad * each).sum().abs().item() for each in parameters)
        for each in parameters:
            moment = self.state[each].setdefault("moment", torch.zeros(each.shape).to(each.device))
            moment.lerp_(each.grad + 1e-3 * torch.randn_like(each), 0.1)
            each.data = each.data - moment / (1 + size)


def train(make_optimizer, dtype=torch.float32, autocast=False, backwards=1):
    torch.manual_seed(0)
    model = job.shard(Model().to(job.device, dtype))
    optimizer, ema = make_optimizer(model), copy.deepcopy(model).requires_grad_(False)
    job.keep(model=model, optimizer=optimizer, ema=ema)

    def compute(expert):
        ids = torch.randint(11, (5,)).to(job.device)
        for _ in range(backwards):
            with torch.autocast(job.device.type, torch.bfloat16, enabled=autocast):
                loss = nn.functional.cross_entropy(model(ids, expert).float(), ids.roll(1))
            loss.backward()
        return loss.item()

    results = []
    # Expert 3 never has a gradient. The last wave is short.
    for experts in job.steps([[0, 1, 2, 0, 1], [2, 2, 1]]):
        results += job.accumulate(compute, experts, overlap=backwards == 1)
        results.append(float(nn.utils.clip_grad_norm_(model.parameters(), 0.5)))
        results.append([p.grad is not None and p.grad.norm().item() for p in model.parameters()])
        optimizer.step()
        optimizer.zero_grad(set_to_none=dtype == torch.float32)
        for average, parameter in zip(ema.parameters(), model.parameters()):
            average.lerp_(parameter.detach(), 0.1)
    return model, [*results, sha(*model.parameters()), sha(*ema.parameters())]


def optimizers():
    for name, cls in vars(torch.optim).items():
        # One needs sparse gradients, and the other a closure.
        if inspect.isclass(cls) and name not in ("Optimizer", "SparseAdam", "LBFGS"):
            flags = {"foreach", "fused"} & inspect.signature(cls).parameters.keys()
            for options in ({}, *({flag: True} for flag in sorted(flags))):

                def make(model, cls=cls, options=options):
                    takes = lambda p: p.ndim == 2 or cls is not torch.optim.Muon  # noqa: E731
                    return cls(filter(takes, model.parameters()), lr=0.01, **options)

                yield f"{name} {options}", make
    yield "coupled", lambda model: Coupled(model.parameters())


def adamw(model):
    return torch.optim.AdamW(model.parameters())


for name, make in optimizers():
    if any(part in name for part in sys.argv[2:] or [""]):
        found[name] = train(make)[1]
found["bf16"] = train(adamw, dtype=torch.bfloat16)[1]
found["autocast"] = train(adamw, autocast=True)[1]
model, found["two backward passes"] = train(adamw, backwards=2)


def saved_and_loaded():
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    return sha(*torch.load(io.BytesIO(file.getvalue())).values())


@torch.compile(backend="eager")
def doubled(tensor):
    return tensor * 2


def reads():
    weight = model.up.weight
    return {
        "count": sum(each.numel() for each in model.parameters()),
        "norm": f"{torch.stack([each.norm() for each in model.parameters()]).norm():.9f}",
        "vector": sha(nn.utils.parameters_to_vector(model.parameters())),
        "views": sha(weight.T[3:, ::2], weight.T.reshape(-1), *weight.data.chunk(3)),
        "cast": sha(weight.detach().half().mul_(2), weight.detach().T.bfloat16()),
        "list": weight[7].tolist(),
        "indices": (weight[:9] > 0.15).nonzero().tolist(),
        "copy": sha(*copy.deepcopy(model).parameters()),
        "file": saved_and_loaded(),
        "pointers": len({each.data_ptr() for each in model.parameters()}),
        "conjugate": sha(torch.view_as_complex(weight[:2].reshape(-1, 2)).conj().imag.clone()),
        "compiled": sha(doubled(weight)),
        "logits": sha(model(torch.arange(4).to(job.device), 1)),
    }


@torch.inference_mode()
def generate(length):
    ids = torch.zeros(1, dtype=torch.long, device=job.device)
    for step in range(length):
        ids = torch.cat([ids, model(ids, step % 3)[-1:].argmax(1)])
    return ids.tolist(), sha(model.up.weight.T.reshape(-1))


found["reads"], found["reads in once"] = reads(), job.once(reads)
found["generation"] = job.map(generate, [1, 6, 0, 3, 2])
with torch.no_grad():
    model.load_state_dict({key: value.cpu() * 2 for key, value in model.state_dict().items()})
    model.up.weight[5:9, 1].zero_()
    model.up.bias.add_(model.down.weight[0])
    nn.init.normal_(model.up.weight[:, 16:])
    nn.init.trunc_normal_(model.down.weight)
    nn.init.orthogonal_(model.experts[0].weight)
found["writes"] = sha(*model.parameters())
scales = [1.0, float("inf"), float("nan"), 0.0, 1e-20]
dtypes = [torch.bfloat16, torch.float32, torch.float64]
mixed = [p.detach().to(dtypes[n % 3]) * scales[n % 5] for n, p in enumerate(model.parameters())]
norms = (each for order in (1, 2, float("inf")) for each in torch._foreach_norm(mixed, order))
found["norms"] = [f"{each.item()!r} {each.dtype}" for each in norms]
found["generator"] = sha(*map(nn.init.normal_, model.experts.parameters()), torch.rand(4))
job.once(lambda: pathlib.Path(sys.argv[1]).write_text(json.dumps(found, indent=1)))
