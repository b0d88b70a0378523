"""The supervision tree, which records who owns each proc and actor.

The tree only decides what a failure or a stop affects. The Controller then sends the messages. An
*orphan* is a proc or actor whose owner has ended, and must be stopped too.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .errors import MeshFailure

# An address is (proc, actor). The actor number PROC stands for the process itself.
Address = tuple[int, int]
PROC = 0
# A host, given as its pool and its index in that pool.
Place = tuple[str, int]


class _Member(NamedTuple):
    owner: Address
    mesh: object
    name: str
    rank: int


class Ownership:
    """Knows the owner of every living proc and actor. `root` is the main program's address."""

    def __init__(self, root: Address) -> None:
        self._root = root
        self._members: dict[Address, _Member] = {}

    def lives(self, address: Address) -> bool:
        return address in self._members or address in (self._root, (self._root[0], PROC))

    def add(self, owner: Address, mesh: object, name: str, ranks: Sequence[Address]) -> None:
        for rank, (proc, actor) in enumerate(ranks):
            if actor == PROC or self.lives((proc, PROC)):
                self._members[proc, actor] = _Member(owner, mesh, name, rank)

    def remove(self, addresses: Iterable[Address]) -> list[Address]:
        """Forgets these addresses and all below them. Returns the addresses that lost an owner."""
        orphans: list[Address] = []
        ended = set(addresses)
        while ended:
            for address in ended:
                self._members.pop(address, None)
            owned = [address for address, member in self._members.items() if member.owner in ended]
            orphans += owned
            ended = {*owned, *(each for each in self._members if (each[0], PROC) in ended)}
        return orphans

    def fail(
        self, address: Address, cause: str
    ) -> tuple[list[tuple[Address, MeshFailure]], list[Address]]:
        """Returns each owner with its report, and the orphans that must be stopped.

        A dead proc is reported once for each of its actors, or once for itself if it had no actor.
        """
        if address not in self._members:
            return [], []
        itself = self._members[address]
        inside = [
            member
            for (proc, actor), member in self._members.items()
            if actor != PROC and (proc, PROC) == address
        ]
        orphans = self.remove([address])
        return [
            (member.owner, MeshFailure(member.mesh, member.name, member.rank, cause))
            for member in inside or [itself]
            if self.lives(member.owner)
        ], orphans
