"""Runs torchtitan with torchft as replica groups, and restarts any group that fails.

    teson run --nodes 2 --spares 1 --gpus-per-node 8 examples/python/torchtitan_groups.py \
        --gpus 8 -- -m torchtitan.experiments.ft.train --job.config_file llama3_8b.toml

Kill a rank or a whole host. The other groups train on, the lost group starts again, on a spare if
needed, and torchft gives it the current weights. torchft listens on all interfaces, without
authentication. The options are those of torchtitan 0.2.
"""

import argparse
import asyncio

from torchft.coordination import LighthouseServer

from teson import actor
from teson.actor import ActorError, HostMesh, SupervisionError
from teson.spmd import SPMDActor

parser = argparse.ArgumentParser()
parser.add_argument("--groups", type=int, default=2, help="they divide the hosts among them")
parser.add_argument("--gpus", type=int, default=8, help="ranks on each host")
parser.add_argument("--max-restarts", type=int, default=10, help="of each group")
parser.add_argument("command", nargs="+", help="what torchrun would run, after --")
options = parser.parse_args()


async def train(group: int, hosts: HostMesh, lighthouse: str) -> None:
    command = [
        *options.command,
        "--fault_tolerance.enable",
        f"--fault_tolerance.group_size={options.groups}",
        f"--fault_tolerance.replica_id={group}",
    ]
    # spawn_procs may wait for a spare, which must not hold up the restart of another group.
    procs = await asyncio.to_thread(
        hosts.spawn_procs,
        {"gpus": options.gpus},
        name=f"group{group}",
        env={"TORCHFT_LIGHTHOUSE": lighthouse},
    )
    async with procs:
        ranks = procs.spawn(f"group{group}", SPMDActor)
        address, port = await ranks.flatten("rank").slice(rank=0).get_host_port.call_one()
        await ranks.main.call(address, port, command)


async def supervise(group: int, hosts: HostMesh, lighthouse: str) -> None:
    for _ in range(options.max_restarts):
        try:
            return await train(group, hosts, lighthouse)
        except (ActorError, SupervisionError) as error:
            print(f"restarting group {group}: {error}")
    await train(group, hosts, lighthouse)


async def main() -> None:
    hosts = actor.cluster_hosts().split(hosts=("groups", "nodes"), groups=options.groups)
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=1, join_timeout_ms=10_000)
    address = lighthouse.address()
    await asyncio.gather(
        *(supervise(group, hosts.slice(groups=group), address) for group in range(options.groups))
    )
    lighthouse.shutdown()


# A failure also ends the call that `train` awaits, and is handled there.
actor.unhandled_fault_hook = lambda failure: None
asyncio.run(main())
