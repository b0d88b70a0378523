"""Named dimensions, and the slicing that all meshes share."""

from __future__ import annotations

import builtins
import dataclasses
import math
import operator
from collections.abc import Iterator, Mapping
from typing import Generic, NamedTuple, TypeVar

R = TypeVar("R")
M = TypeVar("M", bound="Mesh")


@dataclasses.dataclass(frozen=True, repr=False, eq=False)
class Point(Mapping[str, int]):
    """A position in a mesh: its row-major `rank`, and a mapping from dimension to index."""

    rank: int
    extent: dict[str, int]

    def size(self, dimension: str) -> int:
        return self.extent[dimension]

    def __getitem__(self, dimension: str) -> int:
        rest = self.rank
        for name, size in reversed(self.extent.items()):
            rest, index = divmod(rest, size)
            if name == dimension:
                return index
        raise KeyError(dimension)

    def __iter__(self) -> Iterator[str]:
        return iter(self.extent)

    def __len__(self) -> int:
        return len(self.extent)

    def __hash__(self) -> int:
        return hash(frozenset(self.items()))

    def __repr__(self) -> str:
        return "{" + ", ".join(f"{name!r}: {self[name]}/{self.size(name)}" for name in self) + "}"


class Region(NamedTuple):
    """Some ranks of a mesh, as in teson/actor/region.h. A dimension is (name, size, stride)."""

    offset: int = 0
    dimensions: tuple[tuple[str, int, int], ...] = ()

    @staticmethod
    def whole(sizes: Mapping[str, int]) -> Region:
        stride, dimensions = math.prod(sizes.values()), []
        for name, size in sizes.items():
            stride //= size
            dimensions.append((name, size, stride))
        return Region(0, tuple(dimensions))

    def sizes(self) -> dict[str, int]:
        return {name: size for name, size, _ in self.dimensions}

    def ranks(self) -> list[int]:
        ranks = [self.offset]
        for _, size, stride in self.dimensions:
            ranks = [rank + index * stride for rank in ranks for index in range(size)]
        return ranks

    def select(self, indices: Mapping[str, int | slice]) -> Region:
        if unknown := indices.keys() - self.sizes().keys():
            raise TypeError(f"the mesh {self.sizes()} has no dimension {min(unknown)!r}")
        offset, kept = self.offset, []
        for name, size, stride in self.dimensions:
            index = indices.get(name, slice(None))
            if isinstance(index, slice):
                chosen = range(size)[index]
                if not chosen or chosen.step < 0:
                    raise IndexError(f"{name}={index} is empty or descending in {self.sizes()}")
                offset += chosen.start * stride
                kept.append((name, len(chosen), stride * chosen.step))
            elif -size <= operator.index(index) < size:
                offset += operator.index(index) % size * stride
            else:
                raise IndexError(f"{name}={index} is outside the mesh {self.sizes()}")
        return Region(offset, tuple(kept))


@dataclasses.dataclass(frozen=True, repr=False)
class Mesh:
    """Meshes are immutable values, so they can be compared and sent."""

    _region: Region

    def slice(self: M, **indices: int | builtins.slice) -> M:
        """Returns a part of the mesh. An index drops its dimension, and a slice keeps it."""
        return dataclasses.replace(self, _region=self._region.select(indices))

    @property
    def sizes(self) -> dict[str, int]:
        return self._region.sizes()

    extent = sizes

    def size(self, dim: str | None = None) -> int:
        return len(self) if dim is None else self._region.sizes()[dim]

    def __len__(self) -> int:
        return math.prod(self._region.sizes().values())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._region.sizes()})"


@dataclasses.dataclass(frozen=True, repr=False)
class ValueMesh(Mesh, Generic[R]):
    """The results of a `call`, in the shape of the mesh. Iteration yields (point, value)."""

    _values: list[R]

    def item(self, **indices: int) -> R:
        values = self.slice(**indices).values()
        if len(values) != 1:
            raise KeyError(f"item() needs an index for each dimension of {self.sizes}")
        return values[0]

    def values(self) -> list[R]:
        return [self._values[rank] for rank in self._region.ranks()]

    def items(self) -> list[tuple[Point, R]]:
        return [(Point(rank, self.sizes), value) for rank, value in enumerate(self.values())]

    def __iter__(self) -> Iterator[tuple[Point, R]]:
        return iter(self.items())

    def __repr__(self) -> str:
        return f"ValueMesh({self.sizes}, {self.values()})"
