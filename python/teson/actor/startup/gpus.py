"""Keeps the GPUs of a replicated actor from the program's other procs.

The Controller has the `Reservations`, and each new proc applies those of its own host. A GPU's
*position* counts among the GPUs that a process inherits on its host. Its *name* is its entry in
CUDA_VISIBLE_DEVICES, which may differ between the nodes of a SLURM job.
"""

from __future__ import annotations

import json
import os
import pathlib
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import NamedTuple

from teson.common.audit_events import on_audit_event
from teson.notices import Cost

from .. import services
from ..ownership import Address, Place

# A proc with this variable works for a replicated actor, and chooses among all GPUs.
EXEMPT_VARIABLE = "TESON_SEES_RESERVED_GPUS"
_RESERVED_VARIABLE = "TESON_RESERVED_GPUS"
_LIST_VARIABLES = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES")


class Request(NamedTuple):
    """The GPUs that a replicated actor asks for."""

    actor: str
    names: list[str]  # the names of all GPUs of the actor's first host
    machines: list[str]
    needed: int  # the number of GPUs on each machine
    chosen: list[int] | None  # the positions that the user has given


class Reservation(NamedTuple):
    """The GPUs that a replicated actor has got: the same `positions` on each of its hosts."""

    actor: str
    names: list[str]
    machines: list[str]
    positions: list[int]
    is_chosen: bool  # whether the user has chosen these GPUs, and so may also give them to procs

    def check(self, who: str, names: Sequence[str]) -> None:
        """Raises ValueError if `who` would share a GPU that the user has not chosen to share."""
        taken = [self.names[position] for position in self.positions]
        if not self.is_chosen and (shared := [name for name in names if name in taken]):
            raise ValueError(
                f"{who} would share GPU {shared[0]} with the replicated actor '{self.actor}', "
                f"which takes the last free GPUs of its hosts ({','.join(taken)}). Use other GPUs "
                "or hosts, or choose the actor's GPUs with spawn_replicated(gpus=[…])"
            )


class Occupant(NamedTuple):
    """A living proc."""

    mesh: str
    place: Place
    gpus: list[str] | None  # the names that its `env` has listed


class Reservations:
    """Knows the reserved GPUs of each place, whichever host stands there."""

    def __init__(self) -> None:
        self._by_owner: dict[Address, tuple[set[Place], Reservation]] = {}

    def add(
        self, owner: Address, places: set[Place], request: Request, procs: list[Occupant]
    ) -> list[int]:
        """Returns the reserved positions. Raises ValueError rather than share a GPU unasked."""
        positions = request.chosen or self._last_free(places, request)
        reservation = Reservation(*request[:3], positions, is_chosen=request.chosen is not None)
        for other in self._at(places):
            other.check(f"'{request.actor}'", [request.names[each] for each in positions])
        for proc in procs:
            if proc.place not in places or reservation.is_chosen:
                continue
            if proc.gpus is None:
                raise ValueError(
                    f"the procs '{proc.mesh}' already run on a host of '{request.actor}', and see "
                    "all its GPUs. Call spawn_replicated first, use other hosts, or list their "
                    'GPUs with spawn_procs(env={"CUDA_VISIBLE_DEVICES": …})'
                )
            reservation.check(f"the procs '{proc.mesh}'", proc.gpus)
        self._by_owner[owner] = places, reservation
        return positions

    def keep(self, lives: Callable[[Address], bool]) -> None:
        """Frees the GPUs of owners that have ended."""
        self._by_owner = {owner: each for owner, each in self._by_owner.items() if lives(owner)}

    def exist_at(self, places: set[Place]) -> bool:
        return bool(self._at(places))

    def environment(self, mesh: str, place: Place, env: Mapping[str, str]) -> dict[str, str]:
        """Returns the variable for `hide_reserved`, after checking the GPUs that `env` lists."""
        if not self._by_owner or EXEMPT_VARIABLE in env:
            return {}
        here = self._at({place})
        names = listed_in(env)
        for reservation in here:
            reservation.check(f"the procs '{mesh}'", names or [])
        reservations = [(each, each in here) for _, each in self._by_owner.values()]
        return {_RESERVED_VARIABLE: json.dumps([reservations, names is not None])}

    def _at(self, places: set[Place]) -> list[Reservation]:
        return [each for own, each in self._by_owner.values() if own & places]

    def _last_free(self, places: set[Place], request: Request) -> list[int]:
        """Returns the last free positions, so that the other GPUs keep their numbers."""
        taken = {position for each in self._at(places) for position in each.positions}
        free = [position for position in range(len(request.names)) if position not in taken]
        if len(free) < request.needed:
            raise ValueError(
                f"'{request.actor}' has {request.needed} workers on a host with {len(free)} free "
                "GPUs. Use more hosts or fewer workers, let workers share GPUs with gpus=[…], or "
                "train on CPUs with gpus=[]"
            )
        return free[-request.needed :]


def machine() -> str:
    """Returns an ID that is equal in all processes that share GPUs.

    The ID includes the network namespace, since workers claim their GPUs within that namespace.
    """
    boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot} {os.readlink('/proc/self/ns/net')}"


def listed_in(env: Mapping[str, str]) -> list[str] | None:
    """Returns the names of the GPUs to which these variables limit a process, if they do."""
    for variable in _LIST_VARIABLES:
        if variable in env:
            return [name.strip() for name in env[variable].split(",") if name]
    return None


def names_in(env: Mapping[str, str], count: int) -> list[str]:
    """Returns the names of the `count` GPUs that a process with these variables sees."""
    names = listed_in(env)
    return [str(position) for position in range(count)] if names is None else names[:count]


def show_only(env: MutableMapping[str, str], count: int, positions: Sequence[int]) -> None:
    names = names_in(env, count)
    shown = ",".join(names[position] for position in positions if position < len(names))
    env["CUDA_VISIBLE_DEVICES"] = shown
    # Beside either of ROCm's own variables, torch for ROCm ignores CUDA's.
    if "HIP_VISIBLE_DEVICES" in env or "ROCR_VISIBLE_DEVICES" in env:
        env["HIP_VISIBLE_DEVICES"] = shown


def hide_reserved() -> None:
    """Hides the reserved GPUs from this new proc, before any of the user's code runs."""
    given, has_own_list = json.loads(os.environ.pop(_RESERVED_VARIABLE, "[[], false]"))
    everywhere = [(Reservation(*fields), is_here) for fields, is_here in given]
    # One machine can be both the program's host and a host of a pool.
    here = [each for each, is_here in everywhere if is_here or machine() in each.machines]
    if not here:
        return
    if has_own_list:
        for reservation in here:
            reservation.check("this proc", listed_in(os.environ) or [])
    else:
        count = len(here[0].names)
        here = [each._replace(names=names_in(os.environ, count)) for each in here]
        taken = {position for each in here for position in each.positions}
        show_only(os.environ, count, [each for each in range(count) if each not in taken])
        if len(taken) == count:
            services.warn(
                Cost(f"this proc sees no GPU, since '{here[0].actor}' has those of its host")
            )
    _refuse_later_lists(here)


def _refuse_later_lists(reservations: list[Reservation]) -> None:
    """Makes it an error to list a reserved GPU in CUDA_VISIBLE_DEVICES from now on.

    Many actors set that variable in their constructor, or in `bootstrap`.
    """

    def check(*arguments: bytes) -> None:
        name, value = map(os.fsdecode, arguments)
        for reservation in reservations:
            reservation.check(f"with {name}, this proc", listed_in({name: value}) or [])

    on_audit_event("os.putenv", check)
