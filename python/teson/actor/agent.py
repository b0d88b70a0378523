"""The Agent: a built-in actor in every process, which starts and stops the user's actors there.

This class is unrelated to the C++ agent of a host (`teson host`), which starts the processes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from . import native, services
from .actor import Actor, ActorInstance, concurrent_endpoint, endpoint
from .actor_mesh import ActorMesh, controller
from .errors import MeshFailure
from .future import in_thread
from .hosting import HostedActor, hosted
from .message import script
from .proc_mesh import ProcMesh
from .shape import Point

# The Agent sets no time limit on stopping an actor, since the Agent's caller has a limit.
FOREVER_SECONDS = 1e9


class Agent(Actor):
    @endpoint
    def spawn(
        self, mesh: ActorMesh, class_name: str, arguments: bytes, program: script.Program
    ) -> None:
        script.adopt(program)
        rank = Point(mesh._procs.index(services.own_proc), mesh.extent)
        instance = ActorInstance(mesh._name, mesh._actor, rank, ProcMesh(mesh._region, mesh._procs))
        HostedActor(instance, class_name, mesh._endpoints).start(arguments)

    @concurrent_endpoint
    async def stop_actor(self, actor: int) -> None:
        await in_thread(native.control, "stop_actor", actor=actor, seconds=FOREVER_SECONDS)
        await controller().stopped.call_one((services.own_proc, actor))

    @endpoint
    def fail_actor(self, actor: int, reason: str) -> None:
        if found := hosted.get(actor):
            found.fail(reason)

    @endpoint
    def report(self, owner: int, failure: MeshFailure) -> None:
        """Passes a failure to the `__supervise__` of the actor with the number `owner`."""
        if actor := hosted.get(owner):
            actor.report(failure)

    @endpoint
    def apply(self, function: Callable[..., Any], *args: object) -> Any:
        """Runs a function on the agent's own thread, in order. The function must not block."""
        return function(*args)

    @concurrent_endpoint
    async def run(self, function: Callable[..., Any], *args: object) -> Any:
        """Runs a function that may block, on a new thread."""
        return await in_thread(function, *args)
