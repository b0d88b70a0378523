"""Trains with torchft, in groups of one rank. Kill a group, or all of them.

    teson torchrun --replicas 2 examples/torchrun/torchft_train.py --algorithm diloco

It needs `pip install torchft==0.2.0 opentelemetry-sdk==1.44.0`.
"""

import argparse
import contextlib
import os
from typing import Any

import torch
import torchft
from torchft.local_sgd import DiLoCo, LocalSGD

parser = argparse.ArgumentParser()
parser.add_argument("--algorithm", choices=["ddp", "local_sgd", "diloco"], default="ddp")
parser.add_argument("--fragments", type=int, choices=[1, 2], default=1, help="2: Streaming DiLoCo")
parser.add_argument("--commits", type=int, default=2000, help="steps, or synchronizations")
options = parser.parse_args()
group = int(os.environ["REPLICA_GROUP_ID"])
device = "cuda" if torch.cuda.is_available() else "cpu"

torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 16))
net.to(device)
adamw = torch.optim.AdamW(net.parameters(), lr=1e-3)
fragments = [net] if options.fragments == 1 else [net[0], net[2]]
outer = [torch.optim.SGD(each.parameters(), 0.7, momentum=0.9, nesterov=True) for each in fragments]


def state_dict() -> dict[str, Any]:
    """Returns what a restarted group gets from a live one."""
    return {"model": net.state_dict(), "optimizer": adamw.state_dict()}


def load_state_dict(state: dict[str, Any]) -> None:
    net.load_state_dict(state["model"])
    adamw.load_state_dict(state["optimizer"])


manager = torchft.Manager(
    torchft.ProcessGroupGloo(),
    load_state_dict,
    state_dict,
    min_replica_size=1,
    replica_id=str(group),
    use_async_quorum=False,  # DiLoCo requires this.
)
saved: dict[str, Any] = {}
if os.path.exists("state.pt"):  # All groups may have failed, or have been stopped.
    saved = torch.load("state.pt", map_location="cpu")
    load_state_dict(saved["user"])
    manager.load_state_dict(saved["manager"])
    for each, state in zip(outer, saved["outer"]):
        each.load_state_dict(state)


def global_weights() -> list[dict[str, torch.Tensor]]:
    """Returns the weights of each DiLoCo fragment at its last synchronization."""
    return [each.original_parameters for each in getattr(algorithm, "_fragments", [])]


def save() -> None:
    outer_states = [each.state_dict() for each in outer]
    state = {"user": state_dict(), "manager": manager.state_dict(), "outer": outer_states}
    torch.save(state | {"global": global_weights()}, "state.new")
    os.replace("state.new", "state.pt")


# LocalSGD and DiLoCo hook the plain optimizer, and commit at every 20th call of its `step`.
model: torch.nn.Module = net
optimizer: torch.optim.Optimizer = adamw
algorithm: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
if options.algorithm == "ddp":
    model = torchft.DistributedDataParallel(manager, net)
    optimizer = torchft.Optimizer(manager, adamw)
elif options.algorithm == "local_sgd":
    algorithm = LocalSGD(manager, net, adamw, sync_every=20)
else:
    algorithm = DiLoCo(manager, fragments, adamw, outer, sync_every=20)
    # torchft does not heal a group whose checkpoint has the same step as the live groups.
    for weights, state in zip(global_weights(), saved.get("global", [])):
        for name, weight in weights.items():
            weight.copy_(state[name])

torch.seed()  # Each group draws its own data.
with algorithm:
    while (before := manager.current_step()) < options.commits:
        x = torch.randn(32, 16, device=device)
        optimizer.zero_grad()  # Under DDP, this joins the quorum, and heals a group that is behind.
        loss = torch.nn.functional.mse_loss(model(x), x.sin())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        step = manager.current_step()
        if step > before and step % 20 == 0 and manager.participating_rank() == 0:
            print(f"step {step}: loss {loss.item():.4f} with {manager.num_participants()} groups")
            save()
manager.shutdown()
