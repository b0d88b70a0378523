"""Runs torchtitan with torchft as replica groups, and restarts any group that fails.

    teson run --nodes 2 --spares 1 --gpus-per-node 8 examples/python/torchtitan_groups.py \
        --gpus 8 -- -m torchtitan.train --module titan_recipe --config llama3_8b

Kill a rank or a whole host. The other groups train on, the lost group starts again, on a spare if
needed, and torchft gives it the current weights. torchft listens on all interfaces, without
authentication.

Each group gets the variables of `teson torchrun --replicas`, which a recipe such as
examples/torchrun/titan_recipe.py reads. For torchtitan 0.2, end the command with
--fault_tolerance.enable --fault_tolerance.group_size=2 --fault_tolerance.replica_id='${replica_id}'
"""

import argparse
import asyncio
import functools
import socket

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


def publish_address(lighthouse: str, port: int) -> None:
    """torchft publishes the hostname, but a pod of Kubernetes cannot resolve another pod's."""
    with socket.create_connection((lighthouse, port)) as connection:
        address = connection.getsockname()[0]
    socket.gethostname = lambda: address


async def train(group: int, hosts: HostMesh, lighthouse: tuple[str, int]) -> None:
    command = [word.replace("${replica_id}", str(group)) for word in options.command]
    # spawn_procs may wait for a spare, which must not hold up the restart of another group.
    procs = await asyncio.to_thread(
        hosts.spawn_procs,
        {"gpus": options.gpus},
        name=f"group{group}",
        env={
            "TORCHFT_LIGHTHOUSE": "http://{}:{}".format(*lighthouse),
            "REPLICA_GROUP_ID": str(group),
            "NUM_REPLICA_GROUPS": str(options.groups),
        },
        bootstrap=functools.partial(publish_address, *lighthouse),
    )
    async with procs:
        ranks = procs.spawn(f"group{group}", SPMDActor)
        address, port = await ranks.flatten("rank").slice(rank=0).get_host_port.call_one()
        await ranks.main.call(address, port, command)


async def supervise(group: int, hosts: HostMesh, lighthouse: tuple[str, int]) -> None:
    for _ in range(options.max_restarts):
        try:
            return await train(group, hosts, lighthouse)
        except (ActorError, SupervisionError) as error:
            print(f"restarting group {group}: {error}")
    await train(group, hosts, lighthouse)


async def main() -> None:
    hosts = actor.cluster_hosts().split(hosts=("groups", "nodes"), groups=options.groups)
    address = await actor.this_proc().spawn("address", SPMDActor).get_host_port.call_one()
    lighthouse = LighthouseServer(bind=f"[::]:{address[1]}", min_replicas=1, join_timeout_ms=10_000)
    await asyncio.gather(
        *(supervise(group, hosts.slice(groups=group), address) for group in range(options.groups))
    )
    lighthouse.shutdown()


# A failure also ends the call that `train` awaits, and is handled there.
actor.unhandled_fault_hook = lambda failure: None
asyncio.run(main())
