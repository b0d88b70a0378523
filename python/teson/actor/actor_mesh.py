"""Handles to actors, and the ways to call them."""

from __future__ import annotations

import dataclasses
import functools
import pickle
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, Generic, ParamSpec, TypeVar

from . import native, services
from .errors import ActorError, SupervisionError
from .future import Failed, Future, Replies, in_thread
from .message import encode_call
from .shape import Mesh, Region, ValueMesh
from .unsupported import missing

P = ParamSpec("P")
R = TypeVar("R")

# Endpoints are addressed by index. These built-in endpoints come first, and then the user's.
BUILT_IN = ("__init__", "__supervise__", "__fail__", "__apply__")
# A user's endpoint may have one of these names, and then hides the mesh's member of that name.
YIELDING = frozenset({"flatten", "initialized", "rename", "split", "stop"})
# `choose` must not advance a generator that the user has seeded.
_random = random.Random()


@dataclasses.dataclass(unsafe_hash=True, repr=False)
class ActorMesh(Mesh):
    """A handle to one actor in each proc of a mesh. The actors' endpoints are its attributes."""

    _name: str
    _actor: int
    _procs: tuple[int, ...]
    _endpoints: tuple[str, ...]
    _program: int = services.program_field()
    # proc_mesh.py sets this to ProcMesh, which this module cannot import.
    _proc_mesh_type: ClassVar[Any]

    def __class_getitem__(cls, actor_class: object) -> type[ActorMesh]:
        """Allows annotations such as `ActorMesh[Trainer]`."""
        return cls

    def __post_init__(self) -> None:
        for name in YIELDING.intersection(self._endpoints):
            vars(self)[name] = Endpoint(self, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return ActorMesh, (
            self._region,
            self._name,
            self._actor,
            self._procs,
            self._endpoints,
            self._program,
        )

    def __getattr__(self, name: str) -> Endpoint[..., Any]:
        if name.startswith("__") or "_endpoints" not in vars(self):
            raise AttributeError(name)
        if name not in self._endpoints:
            known = ", ".join(self._endpoints) or "none"
            raise AttributeError(f"'{self._name}' has no @endpoint {name!r}; it has {known}")
        found: Endpoint[..., Any] = Endpoint(self, name)
        vars(self)[name] = found
        return found

    @functools.cached_property
    def initialized(self) -> Future[None]:
        """Is ready at once, since `spawn` has waited for the actors' mailboxes."""
        return in_thread(lambda: None)

    @property
    def _proc_mesh(self) -> Any:
        """Returns the procs on which the actors were spawned. Monarch's programs use this."""
        return self._proc_mesh_type(self._region, self._procs, self._program)

    def stop(self, reason: str = "") -> Future[None]:
        """Ends the actors after their queued messages, and then the meshes that they own."""
        services.check_program(self._program, self)
        procs = [self._procs[rank] for rank in self._region.ranks()]
        return agents(procs).stop_actor._call_survivors(self._actor)

    def _apply(self, function: Callable[..., R], /, *args: object) -> Future[R]:
        """Runs `function(actor, *args)` as a message of the mesh's only actor."""
        endpoint: Endpoint[..., R] = Endpoint(self, "__apply__")
        return endpoint.call_one(function, *args)

    def __repr__(self) -> str:
        return f"ActorMesh({self._name!r}, {self.sizes})"


class Endpoint(Generic[P, R]):
    """One endpoint of a mesh. Arguments are copied before a method of this class returns."""

    def __init__(self, mesh: ActorMesh, name: str) -> None:
        self._name = f"{mesh._name}.{name}"
        self._origin = mesh, name
        self._program = mesh._program
        self._whole = Region.whole(mesh.sizes)
        self._procs = [mesh._procs[rank] for rank in mesh._region.ranks()]
        self._address = mesh._actor, (BUILT_IN + mesh._endpoints).index(name)
        self._target = native.target(self._procs, *self._address)
        self._part = pickle.dumps(tuple(mesh._region))
        self._empty_call = encode_call(self._name, self._part, (), {})

    def call(self, /, *args: P.args, **kwargs: P.kwargs) -> Future[ValueMesh[R]]:
        """Calls all ranks. The first error fails the call, since other ranks may now hang."""
        size = len(self._procs)
        return Future(self._send(self._target, size, args, kwargs), size, self._by_rank, True)

    def call_one(self, /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        """Calls the only actor of the mesh."""
        if len(self._procs) != 1:
            raise ValueError(
                f"{self._name}.call_one needs one actor, but the mesh is {self._whole.sizes()}; "
                "use call, choose or slice"
            )
        return Future(self._send(self._target, 1, args, kwargs), 1)

    def choose(self, /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        """Calls a random rank."""
        target = native.target([_random.choice(self._procs)], *self._address)
        return Future(self._send(target, 1, args, kwargs), 1)

    def stream(self, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Future[R]]:
        """Calls all ranks. Each future gets one rank's result or error, in the order of arrival."""
        replies = self._send(self._target, len(self._procs), args, kwargs)
        return (Future(replies, count + 1) for count in range(replies.size))

    def broadcast(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Sends to all ranks without a reply. An exception in the endpoint ends its actor."""
        services.check_program(self._program, self._name)
        if error := native.cast(self._target, *encode_call(self._name, self._part, args, kwargs)):
            raise SupervisionError(f"{self._name}: {error.decode(errors='replace')}")

    def rref(self, /, *args: object, **kwargs: object) -> None:
        """Raises an error, since Tesón has no tensor engine."""
        # A `__getattr__` could explain all missing methods, but would slow down every call.
        raise missing("Endpoint", "rref")

    def __reduce__(self) -> tuple[Any, ...]:
        return Endpoint, self._origin

    def _any_rank(self) -> Endpoint[P, R]:
        chosen: Endpoint[P, R] = Endpoint(*self._origin)
        chosen._procs = [_random.choice(self._procs)]
        chosen._target = native.target(chosen._procs, *self._address)
        return chosen

    def _call_survivors(self, /, *args: P.args, **kwargs: P.kwargs) -> Future[None]:
        """Calls all ranks, and ignores dead ranks, whose failure is reported to their owner."""
        size = len(self._procs)
        return Future(self._send(self._target, size, args, kwargs), size, _raise_actor_error)

    def __call__(self, *args: object, **kwargs: object) -> None:
        raise TypeError(f"say how to send it: {self._name}.call(…), .call_one(…) or .broadcast(…)")

    def _send(self, target: object, size: int, args: Any, kwargs: Any) -> Replies:
        services.check_program(self._program, self._name)
        message = (
            encode_call(self._name, self._part, args, kwargs)
            if args or kwargs
            else self._empty_call
        )
        return Replies(native.call(target, *message), self._name, size)

    def _by_rank(self, arrived: list[tuple[int, R]]) -> ValueMesh[R]:
        return ValueMesh(self._whole, [value for _, value in sorted(arrived)])


def agents(procs: Sequence[int]) -> ActorMesh:
    """Returns the Agent actors of these procs."""
    return _service("Agent", services.AGENT, procs)


def controller() -> ActorMesh:
    """Returns the program's one Controller actor."""
    return _service("Controller", services.CONTROLLER, [services.MAIN_PROC])


def _service(name: str, actor: int, procs: Sequence[int]) -> ActorMesh:
    region = Region.whole({"procs": len(procs)})
    return ActorMesh(region, name, actor, tuple(procs), services.ENDPOINTS[actor])


def _raise_actor_error(arrived: list[tuple[int, object]]) -> None:
    for _, value in arrived:
        if isinstance(value, Failed) and isinstance(value.error, ActorError):
            raise value.error
