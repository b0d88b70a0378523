"""Requests three nodes and a spare from SLURM, and prints the nodes' names."""

import os

from teson.actor import Actor, HostMesh, endpoint
from teson.job import SlurmJob


class Where(Actor):
    @endpoint
    def node(self) -> str:
        return os.environ.get("SLURMD_NODENAME", os.uname().nodename)


def nodes_of(hosts: HostMesh) -> list[str]:
    return hosts.spawn_procs().spawn("where", Where).node.call().get().values()


if __name__ == "__main__":
    job = SlurmJob({"trainers": 2, "judge": 1}, gpus_per_node=8, time_limit="8:00:00", spares=1)
    state = job.state()
    print(nodes_of(state.trainers), nodes_of(state.judge))
