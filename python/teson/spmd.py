"""Gives the procs of a mesh the environment of torchrun, for `torch.distributed`."""

from __future__ import annotations

import os
import runpy
import socket
import sys

from teson.actor import Actor, ProcMesh, context, endpoint, services
from teson.actor.actor_mesh import agents, controller
from teson.actor.future import in_thread
from teson.actor.proc_mesh import result_of
from teson.actor.process import own_address

__all__ = ["SPMDActor", "setup_torch_elastic_env", "setup_torch_elastic_env_async"]


def setup_torch_elastic_env(
    proc_mesh: ProcMesh,
    master_addr: str | None = None,
    master_port: int | None = None,
    use_ipaddr: object = None,
) -> None:
    """Sets `RANK`, `LOCAL_RANK`, `WORLD_SIZE`, `MASTER_ADDR` and the like in each proc.

    By default the ranks meet at a free port of rank 0. Its address is always numeric, so
    `use_ipaddr` is ignored. `LOCAL_RANK` counts the mesh's procs on the host where they really run.
    """
    if (master_addr is None) != (master_port is None):
        raise ValueError("give both master_addr and master_port, or neither")
    procs = proc_mesh._selected()
    if master_addr is None:
        master_addr, master_port = result_of(agents(procs[:1]).run.call_one(_free_address))
    hosts = result_of(controller().hosts_of.call_one(procs))
    result_of(agents(procs).apply.call(_set_variables, hosts, master_addr, master_port))


async def setup_torch_elastic_env_async(
    proc_mesh: ProcMesh,
    master_addr: str | None = None,
    master_port: int | None = None,
    use_ipaddr: object = None,
) -> None:
    await in_thread(setup_torch_elastic_env, proc_mesh, master_addr, master_port)


class SPMDActor(Actor):
    """Runs a script that was written for torchrun."""

    @endpoint
    def get_host_port(self, use_ipaddr: object = None) -> tuple[str, int]:
        return _free_address()

    @endpoint
    def setup_env(self, master_addr: str, master_port: int) -> None:
        _set_own_variables(master_addr, master_port)

    @endpoint
    def main(self, master_addr: str, master_port: int, script_args: list[str]) -> bool:
        """`script_args` is a script with its arguments, or starts with "-m" and a module."""
        if script_args in ([], ["-m"]):
            raise ValueError("script_args: expected a script, or '-m' and a module")
        _set_own_variables(master_addr, master_port)
        try:
            if script_args[0] == "-m":
                sys.argv = script_args[1:]
                runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
            else:
                sys.argv = script_args
                sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
                runpy.run_path(sys.argv[0], run_name="__main__")
        except SystemExit as end:
            if end.code:
                raise
        return True


def _free_address() -> tuple[str, int]:
    """Returns this host's address on the route to the main program, with a free port."""
    family, address = own_address()
    with socket.socket(family) as port:
        port.bind(("", 0))
        return address, port.getsockname()[1]


def _set_own_variables(address: str, port: int) -> None:
    procs = context().actor_instance.proc_mesh._selected()
    _set_variables(result_of(controller().hosts_of.call_one(procs)), address, port)


def _set_variables(host_by_proc: dict[int, str], address: str, port: int) -> None:
    rank = list(host_by_proc).index(services.own_proc)
    hosts = list(host_by_proc.values())
    distinct = list(dict.fromkeys(hosts))
    variables = {
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "RANK": rank,
        "WORLD_SIZE": len(hosts),
        "LOCAL_RANK": hosts[:rank].count(hosts[rank]),
        "LOCAL_WORLD_SIZE": hosts.count(hosts[rank]),
        "GROUP_RANK": distinct.index(hosts[rank]),
        "GROUP_WORLD_SIZE": len(distinct),
        "ROLE_NAME": "rank",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": len(hosts),
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
