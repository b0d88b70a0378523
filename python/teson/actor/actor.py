"""How users declare actors."""

from __future__ import annotations

import builtins
import inspect
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Callable, overload

from .actor_mesh import Endpoint, P, R
from .future import Future

if TYPE_CHECKING:
    from typing_extensions import Concatenate, Self


class Actor:
    """The base class of actors. An actor handles one message at a time, on a thread of its own.

    It may define `__supervise__(self, failure)`, which returns True if it has handled the failure
    of a mesh that it spawned, and `__cleanup__(self, error)`, which runs when it ends.
    """

    if TYPE_CHECKING:
        # `spawn` types a mesh as its actor class, so that calls are checked. Meshes have these.
        sizes: dict[str, int]

        def slice(self, **indices: int | builtins.slice) -> Self: ...
        def size(self, dim: str | None = None) -> int: ...
        def stop(self) -> Future[None]: ...


@overload
def endpoint(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> Endpoint[P, R]: ...
@overload
def endpoint(method: Callable[Concatenate[Any, P], R]) -> Endpoint[P, R]: ...
def endpoint(method: Any) -> Any:
    """Lets other actors call this method. The next message waits for it, even if it is async."""
    if not inspect.isfunction(method):
        raise TypeError(f"@endpoint takes a plain method, not a {type(method).__name__}")
    vars(method)["is_concurrent_endpoint"] = False
    return method


def concurrent_endpoint(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]],
) -> Endpoint[P, R]:
    """Declares an async endpoint during whose awaits the actor handles other messages."""
    declared = endpoint(method)
    if not inspect.iscoroutinefunction(method):
        raise TypeError(f"@concurrent_endpoint needs `async def {method.__name__}`")
    vars(method)["is_concurrent_endpoint"] = True
    return declared


def endpoints_of(cls: type) -> tuple[str, ...]:
    if not (isinstance(cls, type) and issubclass(cls, Actor)):
        raise TypeError(f"expected a subclass of teson.actor.Actor, found {cls!r}")
    methods = inspect.getmembers(cls, inspect.isfunction)
    return tuple(name for name, method in methods if hasattr(method, "is_concurrent_endpoint"))
