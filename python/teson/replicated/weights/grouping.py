"""Joins the requests of generators that want to be served together. It imports no torch."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from typing import Any, NamedTuple

from teson.actor import Actor, Future, concurrent_endpoint, get_or_spawn_controller, services
from teson.actor.actor_mesh import ActorMesh, agents
from teson.actor.proc_mesh import result_of

from .protocol import ENDPOINT, Form, Request, Status

# For so long, the first generator of a group waits for the others.
GROUP_SECONDS = 5.0


@functools.cache
def is_encrypted() -> bool:
    """Whether the program runs with --encrypt. Only its main process has the options."""
    options = agents([services.MAIN_PROC]).apply.call_one(services.run_options)
    return bool(result_of(options).get("encrypt"))


def ask(learner: ActorMesh, name: str, request: Request, group_size: int) -> Future[Status]:
    if group_size == 1:
        return _ask_learner(learner, name, [request])
    groups = get_or_spawn_controller("teson.weights", _Groups).get()
    return groups.join.call_one(learner, name, request, group_size)


def _ask_learner(learner: ActorMesh, name: str, requests: list[Request]) -> Future[Status]:
    if ENDPOINT in learner._endpoints:
        answer: Future[Status] = getattr(learner, ENDPOINT).call_one(name, requests)
        return answer
    return learner._apply(_send_from_ordinary_actor, name, requests)


def _send_from_ordinary_actor(learner: object, name: str, requests: list[Request]) -> Status:
    from .sender import send_from_ordinary_actor  # The main program may have no torch.

    return send_from_ordinary_actor(learner, name, requests)


class _Key(NamedTuple):
    """What the requests of a group have in common."""

    learner: ActorMesh
    name: str
    size: int
    form: Form


@dataclasses.dataclass
class _Group:
    requests: list[Request] = dataclasses.field(default_factory=list)
    is_full: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    status: Any = None  # the task that asks the learner


class _Groups(Actor):
    def __init__(self) -> None:
        self._open: dict[_Key, _Group] = {}

    @concurrent_endpoint
    async def join(self, learner: ActorMesh, name: str, request: Request, size: int) -> Status:
        key = _Key(learner, name, size, request.form)
        if key not in self._open:
            self._open[key] = _Group()
            self._open[key].status = asyncio.create_task(self._serve(self._open[key], key))
        group = self._open[key]
        group.requests.append(request)
        if len(group.requests) == size:
            del self._open[key]
            group.is_full.set()
        status: Status = await group.status
        return status

    async def _serve(self, group: _Group, key: _Key) -> Status:
        learner, name, size, _ = key
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(group.is_full.wait(), GROUP_SECONDS)
        if len(group.requests) == size:
            return await _ask_learner(learner, name, group.requests)
        del self._open[key]
        # A communicator for some of the group would take seconds to make, and serve only once.
        return await _ask_learner(learner, name, [x._replace(gpu=None) for x in group.requests])
