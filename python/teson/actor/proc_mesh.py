"""Handles to hosts and processes."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import TypeVar, cast

from . import codec, current, names, services
from .actor import Actor, endpoints_of
from .actor_mesh import ActorMesh, agents, controller
from .errors import ActorError
from .future import Future
from .shape import Mesh, Region

A = TypeVar("A", bound=Actor)
R = TypeVar("R")


@dataclasses.dataclass(frozen=True, repr=False)
class ProcMesh(Mesh):
    """Processes. They run until they are stopped, or the actor that spawned them ends."""

    _procs: tuple[int, ...]

    def spawn(self, name: str, cls: type[A], /, *args: object, **kwargs: object) -> A:
        """Starts `cls(*args, **kwargs)` in each process, and does not wait for the constructors.

        The result is a mesh. It is typed as `cls`, so that type checkers know its endpoints.
        """
        if not isinstance(name, str):
            raise TypeError(f"expected spawn(name, ActorClass, …), found the name {name!r}")
        endpoints, class_name = endpoints_of(cls), names.name_of(cls)
        if names.find_class(class_name) is not cls:
            raise TypeError(f"{class_name} names another class by now; give each its own name")
        if taken := [each for each in endpoints if hasattr(ActorMesh, each)]:
            raise TypeError(f"meshes have their own {taken[0]!r}; rename it in {cls.__name__}")
        arguments = codec.to_bytes(*codec.encode_call(cls.__name__, b"", args, kwargs))
        procs = tuple(self._procs[rank] for rank in self._region.ranks())
        unnumbered = ActorMesh(Region.whole(self.sizes), name, 0, procs, endpoints)
        mesh = result_of(controller().register.call_one(unnumbered, _caller()))
        # Once all mailboxes exist, no message can overtake the spawn, whatever route it takes.
        result_of(agents(procs).spawn._call_survivors(mesh, class_name, arguments))
        return cast(A, mesh)

    def stop(self) -> Future[None]:
        """Ends the processes. Their actors get five seconds for the messages that they have."""
        if len(self) != len(self._procs):
            raise ValueError("a slice cannot be stopped; stop the mesh that spawn_procs returned")
        return controller().stop_procs.call_one(self._procs)


@dataclasses.dataclass(frozen=True, repr=False)
class HostMesh(Mesh):
    """Machines: some of the cluster's, or the one of the proc `_beside`."""

    _beside: int | None

    def spawn_procs(
        self,
        per_host: Mapping[str, int] | None = None,
        *,
        name: str = "procs",
        env: Mapping[str, str] | None = None,
    ) -> ProcMesh:
        """Starts processes on each host. The mesh has the hosts' dimensions, then `per_host`.

        `name` labels their output and logs, and `env` adds environment variables.
        """
        per_host = {} if per_host is None else per_host
        if not isinstance(per_host, Mapping) or not all(
            isinstance(key, str) and type(size) is int and size > 0
            for key, size in per_host.items()
        ):
            raise ValueError(f"per_host: expected sizes such as {{'gpus': 8}}, found {per_host!r}")
        if not re.fullmatch(r"\w[\w.-]{0,63}", name):
            raise ValueError(f"name: expected up to 64 letters, digits, _, . or -, found {name!r}")
        env = dict(env or {})
        for key, value in env.items():
            if not isinstance(key, str) or not isinstance(value, str):
                raise TypeError(f"env: expected a string for {key!r}, found {type(value).__name__}")
        spawn = controller().spawn_procs.call_one
        procs: ProcMesh = result_of(spawn(self, dict(per_host), name, env, _caller()))
        return procs


def _caller() -> tuple[int, int]:
    if running := current.running.get(None):
        return services.own_proc, running[0].actor_id
    return services.MAIN_PROC, services.MAIN


def result_of(future: Future[R]) -> R:
    """Raises the errors of the runtime's own actors as ordinary ones."""
    try:
        return future.get()
    except ActorError as error:
        raise error.exception from None
