"""Which actor is running, and for which message."""

from __future__ import annotations

import contextvars
from typing import NamedTuple

from . import codec
from .shape import Point, Region


class ActorInstance(NamedTuple):
    """`rank` is the actor's position in the mesh that was spawned."""

    name: str
    actor_id: int
    rank: Point


class Context(NamedTuple):
    actor_instance: ActorInstance
    message_rank: Point


# The actor, and the encoded Region that its message was sent to, or nothing for the whole mesh.
running: contextvars.ContextVar[tuple[ActorInstance, bytes]] = contextvars.ContextVar("actor")


def context() -> Context:
    try:
        instance, part = running.get()
    except LookupError:
        raise RuntimeError("no actor runs on this thread; ask in __init__ or an endpoint") from None
    if not part:
        return Context(instance, instance.rank)
    region = Region(*codec.decode(memoryview(part)))
    return Context(instance, Point(region.ranks().index(instance.rank.rank), region.sizes()))


def current_rank() -> Point:
    """Returns the actor's position in the mesh, or slice, that the message was sent to."""
    return context().message_rank


def current_size() -> dict[str, int]:
    return dict(current_rank().extent)
