"""The Controller: a built-in actor in the main process, which starts procs and routes failures.

Every spawn and every stop passes through the Controller, so its supervision tree (ownership.py) is
complete. The Controller is unrelated to the controller of a training run (teson/controller/).

Hosts come in *pools*. The hosts of the `teson run` command line are the pool with the empty name,
and each allocation of a `teson.job` is another pool.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import sys
from collections.abc import Callable
from typing import Any

from . import native, services, startup
from .actor import Actor, concurrent_endpoint, endpoint
from .actor_mesh import ActorMesh, agents
from .errors import SupervisionError
from .future import in_thread
from .ownership import PROC, Address, Ownership, Place
from .proc_mesh import HostMesh, ProcMesh
from .shape import Region
from .startup import gpus

_OWN_PLACE: Place = "", -1  # The main process's host is in no pool.


class Controller(Actor):
    def __init__(self, options: dict[str, Any]) -> None:
        """Takes the command-line options of `teson run`."""
        self._options = options
        self._tree = Ownership((services.MAIN_PROC, services.MAIN))
        self._actor_ids = itertools.count(services.FIRST_USER_ACTOR)
        self._meshes: dict[tuple[int, ...], str] = {}  # the names of proc meshes, by their procs
        self._host_count: int | None = None
        self._address = "127.0.0.1"
        self._hosts = {services.MAIN_PROC: os.uname().nodename}  # each proc's host name
        self._places: dict[int, Place] = {services.MAIN_PROC: _OWN_PLACE}  # each proc's host
        self._given_up: set[Place] = set()  # the hosts of `HostMesh.shutdown`
        # For each job's hosts, the function that releases the job's allocation.
        self._releases: dict[frozenset[Place], Callable[[], None]] = {}
        # The rest is for replicated actors.
        self._gpus = gpus.Reservations()
        # For each proc, the names of the GPUs that its `env` has listed, if any.
        self._listed_gpus: dict[int, list[str] | None] = {}
        self._pool_options = {"": options}
        self._borrowed: set[Place] = set()
        # For the owner of each adopted run, the run's name and the number of its relayed output.
        self._runs: dict[Address, tuple[str, int]] = {}

    @endpoint
    def address(self) -> str:
        """Returns the address at which the other hosts reach the main process's host."""
        return self._address

    @endpoint
    def hosts_of(self, procs: tuple[int, ...]) -> dict[int, str]:
        return {proc: self._hosts.get(proc, "") for proc in procs}

    @endpoint
    def joined_hosts(self) -> HostMesh | None:
        """Returns the command line's hosts, or None until all of these hosts have joined.

        The first call launches the hosts' agents.
        """
        if self._host_count is None:
            programs = str((native.PACKAGE / "bin").resolve())
            python = "python3" if self._options.get("container") else sys.executable
            self._host_count, address = native.control(
                "launch", programs=programs, python=python, **self._options
            )
            if self._host_count:
                self._address = address
        if not self._host_count:
            return HostMesh(Region.whole({"hosts": 1}), services.MAIN_PROC)
        joined = native.control("hosts_joined", pool="")
        return HostMesh(Region.whole({"hosts": self._host_count}), None) if joined else None

    @endpoint
    def attach(self, request: dict[str, Any]) -> None:
        """Asks the agents of a job's allocation to join this program."""
        self._address = native.control("attach_allocation", **request)
        self._pool_options[request["folder"]] = request

    @endpoint
    def lend_hosts(self, hosts: HostMesh, release: Callable[[], None]) -> None:
        """Records a job's hosts. `release` is called once the program has shut all of them down."""
        places = frozenset(self._places_of(hosts))
        self._given_up -= places
        self._releases = {
            lent: each for lent, each in self._releases.items() if places.isdisjoint(lent)
        }
        self._releases[places] = release

    @concurrent_endpoint
    async def stop_hosts(self, hosts: HostMesh, gives_up: bool) -> None:
        """Stops each proc mesh that has a proc on these hosts. `gives_up` also frees the hosts."""
        places = set(self._places_of(hosts))
        if gives_up:
            self._given_up |= places - {_OWN_PLACE}
        meshes = [mesh for mesh in self._meshes if places & {self._places[proc] for proc in mesh}]
        addresses = [(proc, PROC) for mesh in meshes for proc in mesh]
        ended = [
            self._releases.pop(lent) for lent in list(self._releases) if lent <= self._given_up
        ]
        await self._stop(addresses + self._tree.remove(addresses))
        for release in ended:
            await in_thread(release)

    @endpoint
    def spawn_procs(
        self,
        hosts: HostMesh,
        per_host: dict[str, int],
        name: str,
        envs: list[dict[str, str]],
        owner: Address,
    ) -> ProcMesh | None:
        """Starts procs and returns their mesh, or returns None while a lost host awaits a spare.

        `envs` holds one environment for all ranks, or one for each rank.
        """
        self._check_lives(owner)
        if twice := hosts.sizes.keys() & per_host.keys():
            raise ValueError(f"per_host: the hosts have a dimension {min(twice)!r}; rename yours")
        places = self._places_of(hosts)
        if self._given_up.intersection(places):
            raise RuntimeError("these hosts were shut down; HostMesh.stop() would have kept them")
        name = self._free_name(name)
        sizes = {**hosts.sizes, **per_host}
        is_from_command_line = places[0] != _OWN_PLACE and not places[0][0]
        in_container = is_from_command_line and bool(self._options.get("container"))
        given = {key: os.environ.get(key, "") for key in self._options.get("variables", ())}
        own = startup.environment(in_container)
        ranks = len(Region.whole(sizes).ranks())
        rank_places = [places[rank * len(places) // ranks] for rank in range(ranks)]
        rank_envs = [envs[rank % len(envs)] for rank in range(ranks)]
        hidden = [self._gpus.environment(name, *each) for each in zip(rank_places, rank_envs)]
        if any(hidden):
            envs = [env | reserved for env, reserved in zip(rank_envs, hidden)]
        started = native.control(
            "spawn_procs",
            name=name,
            hosts=hosts._region if hosts._beside is None else None,
            pool=hosts._pool,
            beside=hosts._beside or services.MAIN_PROC,
            per_host=per_host if hosts._beside is None else sizes,
            command=startup.command(name, in_container),
            environments=[{**given, **env, **own} for env in envs],
            may_share=not self._gpus.exist_at(set(places)),
        )
        if not started:
            return None
        procs = dict(started)
        self._hosts.update(procs)
        for proc, place, env in zip(procs, rank_places, rank_envs):
            self._places[proc] = place
            self._listed_gpus[proc] = [] if gpus.EXEMPT_VARIABLE in env else gpus.listed_in(env)
        mesh = ProcMesh(Region.whole(sizes), tuple(procs))
        self._meshes[mesh._procs] = name
        self._tree.add(owner, mesh, name, [(proc, PROC) for proc in procs])
        return mesh

    @endpoint
    def register(self, mesh: ActorMesh, owner: Address) -> ActorMesh:
        """Records the owner of a new actor mesh. Returns the mesh with its actors' number."""
        self._check_lives(owner)
        mesh = dataclasses.replace(mesh, _actor=next(self._actor_ids))
        self._tree.add(owner, mesh, mesh._name, [(proc, mesh._actor) for proc in mesh._procs])
        return mesh

    @endpoint
    def adopt_run(self, name: str, run: str, owner: Address) -> str:
        """Makes a replicated actor's run a part of this program. Returns a file for its output."""
        self._check_lives(owner)
        name = self._free_name(name)
        number, spool = native.control("adopt_run", name=name, run=run, beside=owner[0])
        self._runs[owner] = name, number
        return str(spool)

    @endpoint
    def reserve_gpus(self, hosts: HostMesh, request: gpus.Request, owner: Address) -> list[int]:
        """Returns the positions of the GPUs that `owner` has on these hosts while it lives."""
        self._check_lives(owner)
        places = set(self._places_of(hosts))
        if gpus.machine() in request.machines:
            local = {pool for pool, given in self._pool_options.items() if given.get("is_local")}
            places |= {place for place in self._places.values() if place[0] in local}
            places.add(_OWN_PLACE)
        procs = [
            gpus.Occupant(name, self._places[proc], self._listed_gpus[proc])
            for mesh, name in self._meshes.items()
            for proc in mesh
            if self._tree.lives((proc, PROC))
        ]
        return self._gpus.add(owner, places, request, procs)

    @endpoint
    def options_of(self, hosts: HostMesh) -> dict[str, Any]:
        """Returns the options of `teson run`, or of the job, that apply to these hosts."""
        place = self._places_of(hosts)[0]
        if place == _OWN_PLACE:
            return self._options | {"container": ""}
        # A job's environment variables may hold secrets, so they are left out.
        return self._pool_options[place[0]] | {"variables": {}}

    @endpoint
    def borrow_spare(self, hosts: HostMesh) -> HostMesh | None:
        """Returns a spare of these hosts' pool. It is a spare again once its procs are stopped."""
        pool, _ = place = self._places_of(hosts)[0]
        index = None if place == _OWN_PLACE else native.control("lend_spare", pool=pool)
        if index is None:
            return None
        self._borrowed.add((pool, index))
        return HostMesh(Region(index), None, _pool=pool)

    @concurrent_endpoint
    async def stop_procs(self, procs: tuple[int, ...]) -> None:
        addresses = [(proc, PROC) for proc in procs]
        if procs not in self._meshes and self._tree.lives(addresses[0]):
            raise ValueError("this_proc() cannot be stopped; stop a mesh that spawn_procs returned")
        await self._stop(addresses + self._tree.remove(addresses))

    @concurrent_endpoint
    async def stopped(self, actor: Address) -> None:
        """Learns from an Agent that an actor has stopped, and stops the meshes that it owned."""
        await self._stop(self._tree.remove([actor]))

    @concurrent_endpoint
    async def failed(self, address: Address, cause: str) -> None:
        """Reports a dead actor or proc to its owner, and stops the meshes that it owned."""
        reports, orphans = self._tree.fail(address, cause)
        for (proc, actor), failure in reports:
            # If the owner has just died too, the owner's own failure will be reported.
            with contextlib.suppress(SupervisionError):
                agents([proc]).report.broadcast(actor, failure)
        await self._stop(orphans)

    def _places_of(self, hosts: HostMesh) -> list[Place]:
        if hosts._beside is None:
            return [(hosts._pool, index) for index in hosts._region.ranks()]
        if hosts._beside not in self._places:
            raise RuntimeError("the process that called this_host() has been stopped")
        return [self._places[hosts._beside]]

    def _free_name(self, name: str) -> str:
        taken = {*self._meshes.values(), *(each for each, _ in self._runs.values())}
        candidates = itertools.chain([name], (f"{name}-{n}" for n in itertools.count(2)))
        return next(each for each in candidates if each not in taken)

    def _check_lives(self, owner: Address) -> None:
        if not self._tree.lives(owner):
            raise RuntimeError("an actor that is being stopped cannot spawn")

    async def _stop(self, addresses: list[Address]) -> None:
        procs = {proc for proc, actor in addresses if actor == PROC}
        for proc, actor in addresses:
            if proc not in procs:
                # An actor that has lost its owner may hang, so the reply is not awaited.
                agents([proc]).stop_actor.call_one(actor)
        self._meshes = {mesh: name for mesh, name in self._meshes.items() if procs.isdisjoint(mesh)}
        returned = self._borrowed & {self._places.get(proc) for proc in procs}
        self._borrowed -= returned
        for proc in procs:
            self._hosts.pop(proc, None)
            self._places.pop(proc, None)
            self._listed_gpus.pop(proc, None)
        self._gpus.keep(self._tree.lives)
        for owner in [each for each in self._runs if not self._tree.lives(each)]:
            native.control("end_output", number=self._runs.pop(owner)[1])
        if procs:
            await in_thread(native.control, "stop_procs", procs=list(procs))
        for pool, index in returned:
            native.control("take_back_spare", pool=pool, index=index)
