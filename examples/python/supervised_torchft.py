"""Your own training loop with torch.distributed and torchft, whose replica groups are meshes.

    teson run examples/python/supervised_torchft.py [--steps N] [--min-replicas N]

Kill any rank: its group is restarted, and torchft copies the state from the other group. This needs
torchft (bench/peers/torchft/requirements.txt), which listens on all interfaces, unauthenticated.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import subprocess
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torch import nn

import teson
from teson import actor
from teson.actor import Actor, Channel, MeshFailure, Port, endpoint
from teson.spmd import setup_torch_elastic_env

GROUPS, RANKS, HOST = 2, 2, "127.0.0.1"
TIMEOUT = datetime.timedelta(seconds=10)
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "RUST_LOG": "error"}


class Lighthouse(Actor):
    """Holds Tesón's quorum server, which ends with the proc like any subprocess."""

    @endpoint
    def start(self, min_replicas: int) -> str:
        command = [str(teson.PROGRAM), "lighthouse", f"--bind={HOST}:0", "--join-timeout-ms=1000"]
        command += [f"--min-replicas={min_replicas}", "--heartbeat-timeout-ms=2000"]
        self.server = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self.server.stdout
        return f"http://{HOST}:{int(self.server.stdout.readline().rpartition(':')[2])}"


class Trainer(Actor):
    @endpoint
    def train(self, group: int, lighthouse: str, steps: int, finished: Port[None]) -> None:
        dist.init_process_group("gloo")
        rank = dist.get_rank()
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 1))
        adam = torch.optim.Adam(model.parameters(), lr=3e-3)

        def load(state: dict[str, Any]) -> None:
            model.load_state_dict(state["model"])
            adam.load_state_dict(state["adam"])
            print(f"recovered at step {manager.current_step()}")

        manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout=TIMEOUT),
            load_state_dict=load,
            state_dict=lambda: {"model": model.state_dict(), "adam": adam.state_dict()},
            min_replica_size=1,
            lighthouse_addr=lighthouse,
            replica_id=f"group{group}",
            hostname=HOST,
            init_sync=False,
        )
        optimizer = torchft.Optimizer(manager, adam)
        torch.manual_seed(1 + group * RANKS + rank)
        while (step := manager.current_step()) < steps:
            optimizer.zero_grad()  # starts the quorum
            inputs = torch.randn(64, 8)
            loss = (model(inputs) - inputs.abs().sum(1, keepdim=True)).square().mean()
            (loss / RANKS).backward()
            for parameter in model.parameters():
                assert parameter.grad is not None
                dist.all_reduce(parameter.grad)  # within the group
                manager.allreduce(parameter.grad).wait()  # between groups
            optimizer.step()  # only if the step commits
            if rank == 0 and manager.current_step() == step + 1 and (step + 1) % 20 == 0:
                checksum = sum(each.sum().item() for each in model.parameters())
                print(f"step {step + 1}: loss {loss.item():.4f}, weights {checksum}")
        finished.send(None)


class Supervisor(Actor):
    def __init__(self, lighthouse: str, steps: int, finished: Port[None]) -> None:
        self.arguments = lighthouse, steps, finished
        self.groups: dict[int, tuple[actor.ProcMesh, Trainer]] = {}
        for group in range(GROUPS):
            self.start(group)

    def start(self, group: int) -> None:
        procs = actor.this_host().spawn_procs(
            {"ranks": RANKS}, name=f"group{group}", env=ENVIRONMENT
        )
        trainers = procs.spawn(f"group{group}", Trainer)
        self.groups[group] = procs, trainers
        # An exception in a broadcast reaches __supervise__, and so does a rank that is dead by now.
        with contextlib.suppress(actor.SupervisionError):
            setup_torch_elastic_env(procs)
            trainers.train.broadcast(group, *self.arguments)

    def __supervise__(self, failure: MeshFailure) -> bool:
        for group, (procs, trainers) in self.groups.items():
            if failure.mesh in (procs, trainers):
                print(f"restarting: {failure}")
                procs.stop()
                self.start(group)
        return True


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--min-replicas", type=int, default=1, choices=range(1, GROUPS + 1))
    options = parser.parse_args()
    server = actor.this_host().spawn_procs(name="lighthouse").spawn("lighthouse", Lighthouse)
    address = server.start.call_one(options.min_replicas).get()
    finished, receiver = Channel[None].open()
    actor.this_proc().spawn("supervisor", Supervisor, address, options.steps, finished)
    receiver.recv().get()
