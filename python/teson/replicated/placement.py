"""Gives a replicated actor's job its share of the program's hosts, spares and GPUs.

The job keeps its own controller, beside the front. On the front's own host, that controller starts
the workers itself. On any other host, a proc of the program runs the job's agent (host_agent.py).
So the program's pool replaces a lost host as for any proc, and the job ends with the program.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import ipaddress
import re
import time
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from teson.actor import (
    Actor,
    ActorError,
    HostMesh,
    MeshFailure,
    ProcMesh,
    SupervisionError,
    concurrent_endpoint,
    context,
    endpoint,
    native,
    process,
    services,
    this_proc,
)
from teson.actor.actor_mesh import controller
from teson.actor.future import Future, in_thread
from teson.actor.proc_mesh import result_of
from teson.actor.shape import Region
from teson.actor.startup import gpus
from teson.notices import Cost

from . import layout, tunnel
from .host_agent import GpuShare, HostAgent, describe_machine
from .job_client import Ask, JobClient
from .settings import Settings
from .shortage import Shortage, Verdict
from .weights.grouping import is_encrypted

_LOOK_SECONDS = 1.0  # between two looks at the job's size, or for a spare
_SESSION_SECONDS = 0.1  # between two looks for the job's next controller

T = TypeVar("T")


class Plan(NamedTuple):
    """What the front needs to start the job."""

    placement: Placement
    options: list[str]  # of `teson launch`
    gpus: GpuShare | None  # to which its controller is limited
    in_container: bool
    variables: dict[str, str]  # for its environment, unless the user has set them


def place(settings: Settings) -> Plan:
    """Takes the hosts and GPUs, until `placement` is stopped."""
    placement = this_proc().spawn(f"{_label(settings)}.placement", Placement, settings)
    try:
        return Plan(placement, *result_of(placement.prepare.call_one()))
    except BaseException:
        placement.stop().get()
        raise


def _label(settings: Settings) -> str:
    """Returns the actor's name in the form that procs and log files need."""
    return re.sub(r"^\W|[^\w.-]", "_", settings.name)[:48] or "_"


def _as_this_actor(function: Callable[..., T], /, *args: object, **kwargs: object) -> Future[T]:
    """Runs a function that blocks. The running actor owns what the function spawns."""
    return in_thread(contextvars.copy_context().run, function, *args, **kwargs)


async def _hosts_with_workers(ask: Ask) -> set[str]:
    meshes = (await ask("ps"))["meshes"]
    return {each["host"] for mesh in meshes if mesh["name"] == "workers" for each in mesh["procs"]}


@dataclasses.dataclass(eq=False)
class _Host:
    """One host of the job, and the agent that runs there now."""

    mesh: HostMesh
    is_borrowed: bool = False
    name: str = ""
    procs: ProcMesh | None = None
    agent: HostAgent | None = None
    problem: str = ""  # why the last try to start an agent has failed


class Placement(Actor):
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._job = JobClient(settings)
        self._owner = services.own_proc, context().actor_instance.number
        self._hosts: list[_Host] = []
        self._share: GpuShare | None = None
        self._link_port = 0
        self._job_address = ""  # of its present controller
        self._tasks: set[asyncio.Task[None]] = set()
        self._spare_seconds = native.control("default_options")["spare_timeout"]
        self._failure: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._told: set[str] = set()  # the warnings since the job last got a host

    def __supervise__(self, failure: MeshFailure) -> bool:
        return True  # `_keep` learns of the failure from its own call.

    @endpoint
    async def prepare(self) -> tuple[list[str], GpuShare | None, bool, dict[str, str]]:
        """Returns the other fields of a Plan."""
        settings = self._settings
        hosts = settings.hosts
        is_local = hosts._beside == services.own_proc
        if is_local:
            machines = [await in_thread(describe_machine)]
        else:
            indices = hosts._region.ranks()
            self._hosts = [_Host(dataclasses.replace(hosts, _region=Region(i))) for i in indices]
            agents = await asyncio.gather(*map(self._start_agent, self._hosts))
            machines = [await each for each in [agent.describe.call_one() for agent in agents]]
        if request := layout.gpu_request(settings, machines):
            reserving = controller().reserve_gpus.call_one(hosts, request, self._owner)
            self._share = GpuShare(len(request.names), await in_thread(result_of, reserving))
        options = layout.device_options(settings, self._share, is_local)
        _, address = await in_thread(process.own_address)
        if is_local:
            # A job on one host keeps NCCL to loopback, but generators may be on other hosts.
            is_alone = ipaddress.ip_address(address).is_loopback
            may_broadcast = self._share and not is_alone and not await in_thread(is_encrypted)
            variables = {"NCCL_SOCKET_IFNAME": "^lo,docker"} if may_broadcast else {}
            return options, self._share, False, variables
        given = await controller().options_of.call_one(hosts)
        self._spare_seconds = given.get("spare_timeout", self._spare_seconds)
        options += layout.cluster_options(settings, address, given)
        return options, None, bool(given.get("container")), {}

    @endpoint
    async def start(self, link_port: int) -> str:
        """The front listens at this local port. Returns the file for the job's output."""
        self._link_port = link_port
        for host in self._hosts:
            self._run(self._keep(host))
        if self._hosts:
            self._run(self._follow_job())
        label, run_dir = _label(self._settings), self._settings.run_dir
        return str(await controller().adopt_run.call_one(label, run_dir, self._owner))

    @concurrent_endpoint
    async def failure(self) -> str:
        """Returns the cause and the remedy, once the job cannot get its hosts."""
        return await self._failure

    def _run(self, coroutine: Any) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        """Without this task the job would wait for a host for ever."""
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() and not self._failure.done():
            self._failure.set_result(f"it cannot keep its hosts: {task.exception()!r}")

    async def _start_agent(self, host: _Host) -> HostAgent:
        """Waits for a spare if the host is lost, and raises RuntimeError if none comes."""
        name = f"{_label(self._settings)}.host"
        env = {gpus.EXEMPT_VARIABLE: "1"}
        procs = host.procs = await _as_this_actor(host.mesh.spawn_procs, name=name, env=env)
        (host.name,) = (await controller().hosts_of.call_one(procs._procs)).values()
        run_dir = self._settings.run_dir
        agent: HostAgent = await _as_this_actor(procs.spawn, name, HostAgent, run_dir)
        host.agent = agent
        if host.problem:
            host.problem = ""
            self._told.clear()
        return agent

    async def _stop_agent(self, host: _Host) -> None:
        host.agent = None
        if procs := host.procs:
            host.procs = None
            await procs.stop()

    async def _keep(self, host: _Host) -> None:
        """Keeps an agent at one index of the program's hosts. A borrowed spare gets only one."""
        while True:
            try:
                agent = host.agent or await self._start_agent(host)
                await self._join(host)
                await tunnel.carry(agent, self._link_port)
            except (RuntimeError, ActorError, SupervisionError) as error:
                host.problem = str(error)
                self._warn(f"lacks a host, and keeps looking for one: {error}")
                await asyncio.sleep(_LOOK_SECONDS)
            await self._stop_agent(host)
            if host.is_borrowed:
                self._hosts.remove(host)
                return

    async def _join(self, host: _Host) -> None:
        if host.agent and self._job_address:
            with contextlib.suppress(SupervisionError):
                await host.agent.join.call_one(self._job_address, host.name, self._share)

    async def _follow_job(self) -> None:
        """Sends the agents to each new controller of the job, and lends it the hosts it wants."""
        while True:
            with contextlib.suppress(OSError):
                async with self._job.connect() as ask:
                    await ask("size")  # By now the controller has written its address.
                    address = self._job.controller_address()
                    if address != self._job_address:
                        self._job_address = address
                        await asyncio.gather(*map(self._join, self._hosts))
                    replicas_min = self._job.setting("cluster", "min_replicas") or 1
                    shortage = Shortage(replicas_min, self._spare_seconds)
                    while True:
                        size = await ask("size")
                        await self._resize(ask, size)
                        await self._end_long_wait(ask, size, shortage)
                        await asyncio.sleep(_LOOK_SECONDS)
            await asyncio.sleep(_SESSION_SECONDS)

    async def _resize(self, ask: Ask, size: dict[str, Any]) -> None:
        """The job wants a further host after `teson scale` or `drain`, or for an unhealthy one."""
        missing = size.get("hosts_wanted", 0) - len(self._hosts)
        borrowed = [host for host in self._hosts if host.is_borrowed and host.agent]
        if missing > 0:
            await self._borrow(missing)
        elif missing < 0 and borrowed and not size["starting"] + size["leaving"] + size["waiting"]:
            busy = await _hosts_with_workers(ask)
            for host in [each for each in borrowed if each.name not in busy][:-missing]:
                self._warn(f"gives the spare host '{host.name}' back")
                await self._stop_agent(host)

    async def _end_long_wait(self, ask: Ask, size: dict[str, Any], shortage: Shortage) -> None:
        run_dir = self._settings.run_dir
        lost = [host.problem for host in self._hosts if host.problem]
        verdict = shortage.judge(size, len(self._hosts), len(lost), time.monotonic())
        if verdict == Verdict.WARN:
            self._warn(
                f"still waits for its hosts, which must reach {self._job_address}; see their logs "
                f"in '{run_dir}/logs'"
            )
        elif verdict == Verdict.UNDRAIN:
            for host in sorted((await _hosts_with_workers(ask)).intersection(size["drained"])):
                text = (
                    f"'{self._settings.name}' stays on '{host}', and its drain is cancelled, since "
                    "no spare has joined; add a spare to the program first"
                )
                services.warn(Cost(text))
                await ask("undrain", host=host)
        elif verdict == Verdict.FAIL and not self._failure.done():
            avoided = [f"host '{host}' is drained" for host in size["drained"]]
            for host, reason in self._job.unhealthy_hosts().items():
                avoided.append(f"host '{host}' is unhealthy: {reason}")
            causes = "; ".join(lost or avoided) or "a host is unhealthy"
            remedy = "--spares or on other hosts" + ("" if lost else ", or with --health observe")
            self._failure.set_result(
                f"it has too few hosts to run its calls, and the program has no spare: {causes}. "
                f"No answered call is lost, so run the program again with {remedy}"
            )

    async def _borrow(self, count: int) -> None:
        for _ in range(count):
            mesh = await controller().borrow_spare.call_one(self._settings.hosts)
            if mesh is None:
                self._warn("needs another host, but the program has no spare (--spares)")
                return
            self._told.clear()
            host = _Host(mesh, is_borrowed=True)
            self._hosts.append(host)
            self._run(self._keep(host))

    def _warn(self, problem: str) -> None:
        if problem not in self._told:
            self._told.add(problem)
            services.warn(Cost(f"'{self._settings.name}' {problem}"))
