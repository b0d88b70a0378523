"""The `Actor` base class, the decorators for endpoints, and the identity of a running actor."""

from __future__ import annotations

import builtins
import contextvars
import dataclasses
import functools
import inspect
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, NamedTuple, overload

from . import services
from .actor_mesh import ActorMesh, Endpoint, P, R, agents
from .future import Future
from .shape import Point
from .unsupported import Explained, missing

if TYPE_CHECKING:
    from typing import Concatenate, Self


class Actor:
    """The base class of actors. An actor handles one message at a time, on a thread of its own.

    An actor may define two more methods. `__supervise__(self, failure)` gets the failures of the
    meshes that the actor has spawned, and returns True for a failure that it has handled.
    `__cleanup__(self, error)` runs when the actor ends.
    """

    logger = logging.getLogger("teson.actor")

    if TYPE_CHECKING:
        # `spawn` types a mesh as its actor class, so that type checkers know the endpoints.
        # These declarations add the members that every mesh has.
        sizes: dict[str, int]

        def slice(self, **indices: int | builtins.slice) -> Self: ...
        def size(self, dim: str | None = None) -> int: ...
        def flatten(self, name: str) -> Self: ...
        def stop(self, reason: str = "") -> Future[None]: ...


@overload
def endpoint(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> Endpoint[P, R]: ...
@overload
def endpoint(method: Callable[Concatenate[Any, P], R]) -> Endpoint[P, R]: ...
@overload
def endpoint(**options: bool) -> Callable[[Any], Endpoint[..., Any]]: ...
def endpoint(
    method: Any = None,
    *,
    explicit_response_port: bool = False,
    instrument: bool = True,
    **others: Any,
) -> Any:
    """Lets other actors call this method. The actor's next message waits, even for an async method.

    With `explicit_response_port`, the method's first argument is a Port, through which any actor
    may send the reply later. `instrument` is accepted for Monarch's programs, and ignored.
    With `read_only=True`, a replicated actor does not journal the calls, and undoes their changes.
    """
    read_only = others.pop("read_only", False)
    if others:
        raise TypeError(missing("@endpoint", min(others)))
    if method is None:
        return functools.partial(
            endpoint, explicit_response_port=explicit_response_port, read_only=read_only
        )
    if not inspect.isfunction(method):
        raise TypeError(f"@endpoint takes a plain method, not a {type(method).__name__}")
    vars(method).update(
        is_concurrent_endpoint=False,
        takes_response_port=explicit_response_port,
        is_read_only=read_only,
    )
    return method


@overload
def concurrent_endpoint(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]],
) -> Endpoint[P, R]: ...
@overload
def concurrent_endpoint(**options: bool) -> Callable[[Any], Endpoint[..., Any]]: ...
def concurrent_endpoint(method: Any = None, **options: Any) -> Any:
    """Declares an async endpoint that lets the actor handle other messages at each `await`."""
    if method is None:
        return functools.partial(concurrent_endpoint, **options)
    endpoint(**options)(method)
    if not inspect.iscoroutinefunction(method):
        raise TypeError(f"@concurrent_endpoint needs `async def {method.__name__}`")
    vars(method)["is_concurrent_endpoint"] = True
    return method


def endpoints_of(cls: type) -> tuple[str, ...]:
    if not (isinstance(cls, type) and issubclass(cls, Actor)):
        raise TypeError(f"expected a subclass of teson.actor.Actor, found {cls!r}")
    methods = inspect.getmembers(cls, inspect.isfunction)
    return tuple(name for name, method in methods if hasattr(method, "is_concurrent_endpoint"))


@dataclasses.dataclass(frozen=True)
class ActorId:
    """Identifies one actor within its program. `actor_name` is the name given to `spawn`."""

    actor_name: str
    proc_id: int
    uid: int

    def __str__(self) -> str:
        return f"{self.actor_name}.{self.uid - services.AGENT}@proc{self.proc_id}"


@dataclasses.dataclass(frozen=True)
class ActorInstance(Explained):
    """One running actor. `rank` is its position in `proc_mesh`, on which it was spawned."""

    name: str
    number: int  # the actor's address within its proc; all actors of one mesh have the same number
    rank: Point
    proc_mesh: Any

    @property
    def actor_id(self) -> ActorId:
        return ActorId(self.name, self.proc_id, self.number)

    @property
    def proc_id(self) -> int:
        return int(self.proc._selected()[0])

    @property
    def proc(self) -> Any:
        return self.proc_mesh.slice(**self.rank)

    def stop(self, reason: str | None = None) -> None:
        """Ends this actor after its queued messages. The owner sees no failure."""
        self._agent().stop_actor.call_one(self.number)

    def abort(self, reason: str | None = None) -> None:
        """Makes this actor fail once its endpoint has returned. Its owner is told the reason."""
        self._agent().fail_actor.call_one(
            self.number, f"aborted: {reason or 'no reason given'}"
        ).get()

    kill = abort

    def _agent(self) -> ActorMesh:
        if self.number == services.MAIN:
            raise RuntimeError("the main program is no actor that can stop; use sys.exit()")
        return agents([self.proc_id])


class Context(NamedTuple):
    actor_instance: ActorInstance
    message_rank: Point


# The actor that runs in this thread or task, and the pickled Region that its current message was
# sent to. Empty bytes stand for the whole mesh.
running: contextvars.ContextVar[tuple[ActorInstance, bytes]] = contextvars.ContextVar("actor")
