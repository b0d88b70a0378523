"""How users declare actors, and what a running actor knows of itself."""

from __future__ import annotations

import builtins
import contextvars
import dataclasses
import functools
import inspect
import logging
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, overload

from . import services
from .actor_mesh import ActorMesh, Endpoint, P, R, agents
from .future import Future
from .shape import Point
from .unsupported import Explained, missing

if TYPE_CHECKING:
    from typing_extensions import Concatenate, Self


class Actor:
    """The base class of actors. An actor handles one message at a time, on a thread of its own.

    It may define `__supervise__(self, failure)`, which returns True if it has handled the failure
    of a mesh that it spawned, and `__cleanup__(self, error)`, which runs when it ends.
    """

    logger = logging.getLogger("teson.actor")

    if TYPE_CHECKING:
        # `spawn` types a mesh as its actor class, so that calls are checked. Meshes have these.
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
    """Lets other actors call this method. The next message waits for it, even if it is async.

    With `explicit_response_port`, its first argument is a Port for the reply, which may be sent
    later and by any actor. `instrument` is accepted for Monarch's programs, and ignored.
    """
    if others:
        raise TypeError(missing("@endpoint", min(others)))
    if method is None:
        return functools.partial(endpoint, explicit_response_port=explicit_response_port)
    if not inspect.isfunction(method):
        raise TypeError(f"@endpoint takes a plain method, not a {type(method).__name__}")
    vars(method).update(is_concurrent_endpoint=False, takes_response_port=explicit_response_port)
    return method


@overload
def concurrent_endpoint(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]],
) -> Endpoint[P, R]: ...
@overload
def concurrent_endpoint(**options: bool) -> Callable[[Any], Endpoint[..., Any]]: ...
def concurrent_endpoint(method: Any = None, **options: Any) -> Any:
    """Declares an async endpoint during whose awaits the actor handles other messages."""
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
    """`rank` is the actor's position in the ProcMesh `proc_mesh`, on which it was spawned."""

    name: str
    number: int  # which all actors of one mesh share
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
        """Ends this actor after the messages that it has. That is no failure."""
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


# The actor, and the encoded Region that its message was sent to, or nothing for the whole mesh.
running: contextvars.ContextVar[tuple[ActorInstance, bytes]] = contextvars.ContextVar("actor")
