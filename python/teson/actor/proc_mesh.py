"""Meshes of hosts and of procs: `HostMesh.spawn_procs` starts procs, and `ProcMesh.spawn` actors.

A mesh is only a handle. The Controller (controller.py) holds the state, and does the work.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import functools
import inspect
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeVar, cast

from teson.wiring import higher

from . import actor, message, services
from .actor import Actor, endpoints_of
from .actor_mesh import YIELDING, ActorMesh, agents, controller
from .errors import ActorError
from .future import Future, in_thread
from .message import script
from .shape import Extent, Mesh, Point, Region
from .unsupported import missing

# A caller that waits for hosts polls the Controller at this interval.
POLL_SECONDS = 0.1

A = TypeVar("A", bound=Actor)
R = TypeVar("R")


@dataclasses.dataclass(unsafe_hash=True, repr=False)
class ProcMesh(Mesh):
    """A mesh of processes. They run until the mesh is stopped, or its owner ends."""

    _procs: tuple[int, ...]
    _program: int = services.program_field()

    def spawn(self, name: str, cls: type[A], /, *args: object, **kwargs: object) -> A:
        """Starts `cls(*args, **kwargs)` in each process, and does not wait for the constructors.

        The result is a mesh. It is typed as `cls`, so that type checkers know its endpoints.
        """
        if not isinstance(name, str):
            raise TypeError(f"expected spawn(name, ActorClass, …), found the name {name!r}")
        endpoints = endpoints_of(cls)
        if taken := [
            each for each in endpoints if hasattr(ActorMesh, each) and each not in YIELDING
        ]:
            raise TypeError(f"meshes have their own {taken[0]!r}; rename it in {cls.__name__}")
        arguments = message.dumps((b"", (cls, *args), kwargs), f"{cls.__name__} with its arguments")
        procs = self._selected()
        if services.own_proc != services.MAIN_PROC and procs != (services.own_proc,):
            message.warn_of_own_settings(cls)
        unnumbered = ActorMesh(Region.whole(self.sizes), name, 0, procs, endpoints)
        mesh = result_of(controller().register.call_one(unnumbered, _caller()))
        # This waits until all mailboxes exist. Otherwise a message from another proc could arrive
        # before its actor.
        result_of(
            agents(procs).spawn._call_survivors(mesh, cls.__qualname__, arguments, script.program)
        )
        return cast(A, mesh)

    def stop(self, reason: str = "") -> Future[None]:
        """Ends the processes. Their actors get five seconds to finish their queued messages."""
        if len(self) != len(self._procs):
            raise ValueError("a slice cannot be stopped; stop the mesh that spawn_procs returned")
        return controller().stop_procs.call_one(self._selected())

    @property
    def initialized(self) -> Future[bool]:
        """Is ready once all the processes have started."""
        replies = agents(self._selected()).apply.call(bool)
        return in_thread(lambda: bool(replies.get()))

    async def logging_option(self, *args: object, **options: object) -> None:
        """Does nothing: the procs' output always reaches the program and `teson logs`."""

    async def __aenter__(self) -> ProcMesh:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    def _selected(self) -> tuple[int, ...]:
        services.check_program(self._program, self)
        return tuple(self._procs[rank] for rank in self._region.ranks())


ActorMesh._proc_mesh_type = ProcMesh


class BootstrapCommand(NamedTuple):
    """Monarch's way to pass `env` to `spawn_procs`."""

    env: dict[str, str]

    def with_env(self, env: Mapping[str, str]) -> BootstrapCommand:
        return BootstrapCommand({**self.env, **env})


def default_bootstrap_cmd() -> BootstrapCommand:
    return BootstrapCommand({})


@dataclasses.dataclass(unsafe_hash=True, repr=False)
class HostMesh(Mesh):
    """A mesh of machines, from `cluster_hosts`, `this_host` or a job."""

    _beside: int | None  # for `this_host()`, the proc whose host this is
    _program: int = services.program_field()
    _pool: str = ""  # the folder of a job's allocation, or empty for the command line's hosts

    @property
    def initialized(self) -> Future[bool]:
        """Is ready at once, since `cluster_hosts` or `state` has waited for the hosts."""
        return in_thread(lambda: True)

    def stop(self) -> Future[None]:
        """Stops every proc mesh that has a proc on these hosts. The hosts stay usable."""
        services.check_program(self._program, self)
        return controller().stop_hosts.call_one(self, False)

    def shutdown(self) -> Future[None]:
        """Works like `stop`, and gives the hosts up. A job ends once all its hosts are given up."""
        services.check_program(self._program, self)
        return controller().stop_hosts.call_one(self, True)

    async def __aenter__(self) -> HostMesh:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.shutdown()

    def spawn_procs(
        self,
        per_host: Mapping[str, int] | None = None,
        *,
        name: str | None = "procs",
        env: Mapping[str, str] | None = None,
        bootstrap: Callable[[], object] | None = None,
        bootstrap_command: BootstrapCommand | Callable[[Point], BootstrapCommand] | None = None,
        proc_bind: None = None,
    ) -> ProcMesh:
        """Starts processes on each host. The mesh has the hosts' dimensions, then `per_host`.

        `name` labels their output and logs, and `env` adds environment variables. `bootstrap`
        runs in each process before any actor. If a host is lost, this waits for a spare.
        """
        services.check_program(self._program, self)
        if proc_bind:
            raise missing("spawn_procs", "proc_bind", TypeError)
        name = "procs" if name is None else name
        per_host = {} if per_host is None else per_host
        if not isinstance(per_host, Mapping) or not all(
            isinstance(key, str) and type(size) is int and size > 0
            for key, size in per_host.items()
        ):
            raise ValueError(f"per_host: expected sizes such as {{'gpus': 8}}, found {per_host!r}")
        if not re.fullmatch(r"\w[\w.-]{0,63}", name):
            raise ValueError(f"name: expected up to 64 letters, digits, _, . or -, found {name!r}")
        extent = Extent({**self.sizes, **per_host})
        points = (Point(rank, extent) for rank in range(extent.nelements))
        command = bootstrap_command or default_bootstrap_cmd()
        commands = map(command, points) if callable(command) else [command]
        envs = [each.with_env(env or {}).env for each in commands]
        for key, value in (item for each in envs for item in each.items()):
            if not isinstance(key, str) or not isinstance(value, str):
                raise TypeError(f"env: expected a string for {key!r}, found {type(value).__name__}")
        function = message.dumps_by_value(bootstrap, "bootstrap")
        request = self, dict(per_host), name, envs, _caller()
        while (procs := result_of(controller().spawn_procs.call_one(*request))) is None:
            time.sleep(POLL_SECONDS)
        if bootstrap is not None:
            try:
                agents(procs._procs).run._call_survivors(
                    _bootstrap, procs, function, script.program
                ).get()
            except BaseException:
                procs.stop()
                raise
        return cast(ProcMesh, procs)

    def spawn_replicated(
        self,
        name: str,
        cls: type[A],
        /,
        *args: object,
        run_dir: str | os.PathLike[str],
        replicas: int = 1,
        shards: int = 1,
        gpus: Sequence[int] | None = None,
        options: Sequence[str] = (),
        journal_bytes_max: int = 8 << 30,
        start_from: str | os.PathLike[str] | None = None,
        **kwargs: object,
    ) -> A:
        """Starts `cls(*args, **kwargs)` as a fault-tolerant training job on these hosts.

        The result is a mesh of one actor, whose answered calls have taken effect exactly once. The
        same `run_dir` resumes the actor. It takes the last GPUs of each host, one for each worker,
        unless `gpus` lists their numbers. `options` are further options of `teson launch`, and
        `journal_bytes_max` limits the disk space of the calls that are kept for a replay.
        A new run begins with the checkpoint `start_from`, such as one of `save_checkpoint`.
        """
        services.check_program(self._program, self)
        mesh = higher.spawn_replicated(
            cls,
            args,
            kwargs,
            name=name,
            hosts=self,
            run_dir=os.fspath(run_dir),
            replicas=replicas,
            shards=shards,
            gpus=gpus,
            options=options,
            journal_bytes_max=journal_bytes_max,
            start_from=start_from and os.path.abspath(start_from),
        )
        return cast(A, mesh)


@functools.cache
def _bootstrap_thread() -> concurrent.futures.Executor:
    """Returns the thread on which `bootstrap` functions run.

    The thread must last as long as the proc. A function may start a child process with
    PR_SET_PDEATHSIG, and Linux kills such a child when the thread that started it ends.
    """
    return concurrent.futures.ThreadPoolExecutor(1, "bootstrap")


def _bootstrap(procs: ProcMesh, function: bytes, program: script.Program) -> None:
    _bootstrap_thread().submit(_run_bootstrap, procs, function, program).result()


def _run_bootstrap(procs: ProcMesh, function: bytes, program: script.Program) -> None:
    script.adopt(program)
    rank = Point(procs._procs.index(services.own_proc), procs.extent)
    actor.running.set((actor.ActorInstance("bootstrap", services.MAIN, rank, procs), b""))
    if inspect.iscoroutine(result := message.decode(function)()):
        asyncio.run(result)


def _caller() -> tuple[int, int]:
    """Returns the address of the running actor or of the main program, which owns new meshes."""
    running = actor.running.get(None)
    if running and running[0].number != services.MAIN:
        return services.own_proc, running[0].number
    return services.MAIN_PROC, services.MAIN


def result_of(future: Future[R], timeout: float | None = None) -> R:
    """Waits for a built-in actor's reply. Raises the actor's exception without an ActorError."""
    try:
        return future.get(timeout)
    except ActorError as error:
        raise error.exception from None
