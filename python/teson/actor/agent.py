"""The actor in every process that starts and stops the others."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from typing import Any

from . import native, services
from .actor import Actor, concurrent_endpoint, endpoint
from .actor_mesh import ActorMesh, controller
from .current import ActorInstance
from .errors import MeshFailure
from .hosting import HostedActor, hosted
from .shape import Point

# Whoever asks for a stop has the timeout.
FOREVER_SECONDS = 1e9


class Agent(Actor):
    @endpoint
    def spawn(self, mesh: ActorMesh, class_name: str, arguments: bytes) -> None:
        rank = Point(mesh._procs.index(services.own_proc), mesh.sizes)
        instance = ActorInstance(mesh._name, mesh._actor, rank)
        HostedActor(instance, class_name, mesh._endpoints).start(arguments)

    @concurrent_endpoint
    async def stop_actor(self, actor: int) -> None:
        await control_in_thread("stop_actor", actor=actor, seconds=FOREVER_SECONDS)
        await controller().stopped.call_one((services.own_proc, actor))

    @endpoint
    def report(self, owner: int, failure: MeshFailure) -> None:
        if actor := hosted.get(owner):
            actor.report(failure)


def control_in_thread(operation: str, **request: object) -> asyncio.Future[Any]:
    """Starts `native.control`. Python would wait at exit for the threads of asyncio.to_thread."""
    done: concurrent.futures.Future[Any] = concurrent.futures.Future()

    def run() -> None:
        try:
            done.set_result(native.control(operation, **request))
        except RuntimeError as error:
            done.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(done)
