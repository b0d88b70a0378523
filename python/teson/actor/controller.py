"""The actor in the main process that starts all procs and routes all failures."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import os
import sys
from typing import Any

from . import native, services
from .actor import Actor, concurrent_endpoint, endpoint
from .actor_mesh import ActorMesh, agents
from .errors import SupervisionError
from .future import in_thread
from .ownership import PROC, Address, Ownership
from .proc_mesh import HostMesh, ProcMesh
from .shape import Region

_PROC_MAIN = (
    "import sys; sys.path[0:0] = sys.argv[1:2]; sys.path = [p for p in sys.path if p]; "
    "from teson.actor.process import serve; serve()"
)


class Controller(Actor):
    def __init__(self, options: dict[str, Any]) -> None:
        """`options` are those of `teson run`."""
        self._options = options
        self._tree = Ownership((services.MAIN_PROC, services.MAIN))
        self._actor_ids = itertools.count(services.FIRST_USER_ACTOR)
        self._meshes: dict[tuple[int, ...], str] = {}  # the names of proc meshes, by their procs
        self._host_count: int | None = None
        self._address = "127.0.0.1"
        self._hosts = {services.MAIN_PROC: os.uname().nodename}  # by proc

    @endpoint
    def address(self) -> str:
        """Returns the address at which the other hosts reach this one."""
        return self._address

    @endpoint
    def hosts_of(self, procs: tuple[int, ...]) -> dict[int, str]:
        return {proc: self._hosts.get(proc, "") for proc in procs}

    @endpoint
    def joined_hosts(self) -> HostMesh | None:
        """Returns None until they are all there."""
        if self._host_count is None:
            programs = str((native.PACKAGE / "bin").resolve())
            self._host_count, self._address = native.control(
                "launch", programs=programs, python=sys.executable, **self._options
            )
        if not self._host_count:
            return HostMesh(Region.whole({"hosts": 1}), services.MAIN_PROC)
        joined = native.control("hosts_joined")
        return HostMesh(Region.whole({"hosts": self._host_count}), None) if joined else None

    @endpoint
    def spawn_procs(
        self,
        hosts: HostMesh,
        per_host: dict[str, int],
        name: str,
        envs: list[dict[str, str]],
        owner: Address,
    ) -> ProcMesh | None:
        """Returns None while a lost host awaits a spare. `envs` has one entry, or one per rank."""
        self._check_lives(owner)
        if twice := hosts.sizes.keys() & per_host.keys():
            raise ValueError(f"per_host: the hosts have a dimension {min(twice)!r}; rename yours")
        candidates = itertools.chain([name], (f"{name}-{n}" for n in itertools.count(2)))
        name = next(each for each in candidates if each not in self._meshes.values())
        sizes = {**hosts.sizes, **per_host}
        program = {
            "argv": sys.argv,
            "path": sys.path,
            "cwd": os.getcwd(),
            "id": services.program_id,
        }
        own = {"TESON_ACTOR_PROGRAM": json.dumps(program, default=str)}
        started = native.control(
            "spawn_procs",
            name=name,
            hosts=hosts._region if hosts._beside is None else None,
            beside=hosts._beside or services.MAIN_PROC,
            per_host=per_host if hosts._beside is None else sizes,
            # The last word is for people who read the process list.
            command=[sys.executable, "-u", "-c", _PROC_MAIN, str(native.PACKAGE.parent), name],
            environments=[{**env, **own} for env in envs],
        )
        if not started:
            return None
        procs = dict(started)
        self._hosts.update(procs)
        mesh = ProcMesh(Region.whole(sizes), tuple(procs))
        self._meshes[mesh._procs] = name
        self._tree.add(owner, mesh, name, [(proc, PROC) for proc in procs])
        return mesh

    @endpoint
    def register(self, mesh: ActorMesh, owner: Address) -> ActorMesh:
        """Returns the mesh with a number for its actors."""
        self._check_lives(owner)
        mesh = dataclasses.replace(mesh, _actor=next(self._actor_ids))
        self._tree.add(owner, mesh, mesh._name, [(proc, mesh._actor) for proc in mesh._procs])
        return mesh

    @concurrent_endpoint
    async def stop_procs(self, procs: tuple[int, ...]) -> None:
        addresses = [(proc, PROC) for proc in procs]
        if procs not in self._meshes and self._tree.lives(addresses[0]):
            raise ValueError("this_proc() cannot be stopped; stop a mesh that spawn_procs returned")
        await self._stop(addresses + self._tree.remove(addresses))

    @concurrent_endpoint
    async def stopped(self, actor: Address) -> None:
        await self._stop(self._tree.remove([actor]))

    @concurrent_endpoint
    async def failed(self, address: Address, cause: str) -> None:
        reports, orphans = self._tree.fail(address, cause)
        for (proc, actor), failure in reports:
            # An owner that has just died is reported in its turn.
            with contextlib.suppress(SupervisionError):
                agents([proc]).report.broadcast(actor, failure)
        await self._stop(orphans)

    def _check_lives(self, owner: Address) -> None:
        if not self._tree.lives(owner):
            raise RuntimeError("an actor that is being stopped cannot spawn")

    async def _stop(self, addresses: list[Address]) -> None:
        procs = {proc for proc, actor in addresses if actor == PROC}
        for proc, actor in addresses:
            if proc not in procs:
                # An orphan may hang, so nobody waits for it.
                agents([proc]).stop_actor.call_one(actor)
        self._meshes = {mesh: name for mesh, name in self._meshes.items() if procs.isdisjoint(mesh)}
        for proc in procs:
            self._hosts.pop(proc, None)
        if procs:
            await in_thread(native.control, "stop_procs", procs=list(procs))
