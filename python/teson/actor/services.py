"""Handles to the runtime's own actors. These use meshes in turn, hence the late imports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeVar, cast

from . import names
from .actor import endpoints_of
from .shape import Region

if TYPE_CHECKING:
    from .agent import Agent
    from .controller import Controller

A = TypeVar("A")

MAIN_PROC = 0
# Actor numbers start at DynamicActors::first_actor. MAIN owns what the main program spawns.
AGENT, CONTROLLER, MAIN, FIRST_USER_ACTOR = range(1 << 32, (1 << 32) + 4)

is_forked = False


def fork_error() -> RuntimeError:
    return RuntimeError("actors cannot be used after os.fork(); use spawn_procs instead")


def own_proc() -> int:
    """Returns the number of this process. The first call in the main program starts the runtime."""
    from . import process

    if is_forked:
        raise fork_error()
    names.check_main_guard()
    return process.start()


def controller() -> Controller:
    from .controller import Controller

    own_proc()
    return _mesh(Controller, CONTROLLER, [MAIN_PROC])


def agents(procs: Sequence[int]) -> Agent:
    from .agent import Agent

    return _mesh(Agent, AGENT, procs)


def _mesh(cls: type[A], actor: int, procs: Sequence[int]) -> A:
    from .actor_mesh import ActorMesh

    region = Region.whole({"procs": len(procs)})
    return cast(A, ActorMesh(region, cls.__name__, actor, tuple(procs), endpoints_of(cls)))
