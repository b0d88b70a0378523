"""Named dimensions, and the slicing that all meshes share."""

from __future__ import annotations

import builtins
import dataclasses
import math
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from .unsupported import Explained

R = TypeVar("R")
M = TypeVar("M", bound="Mesh")


class Extent(dict[str, int]):
    """The size of each dimension: `Extent({"gpus": 8})`, or `Extent(["gpus"], [8])`."""

    def __init__(self, labels: Any = (), sizes: Sequence[int] | None = None) -> None:
        if sizes is not None and len(labels) != len(sizes):
            raise ValueError(f"expected a size for each of {labels}, found {sizes}")
        super().__init__(labels if sizes is None else zip(labels, sizes))

    @property
    def labels(self) -> list[str]:
        return list(self)

    @property
    def sizes(self) -> list[int]:
        return list(self.values())

    @property
    def nelements(self) -> int:
        return math.prod(self.values())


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
    """A strided selection of a mesh's ranks, like a view of a tensor (teson/actor/region.h).

    Each dimension is (name, size, stride).
    """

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

    def flatten(self, name: str) -> Region:
        ranks = self.ranks()
        stride = ranks[1] - ranks[0] if len(ranks) > 1 else 1
        flat = Region(self.offset, ((name, len(ranks), stride),))
        if flat.ranks() != ranks:
            raise ValueError("cannot flatten a slice with uneven gaps; flatten before slicing")
        return flat

    def split(self, arguments: dict[str, Any]) -> Region:
        dimensions: list[tuple[str, int, int]] = []
        given = {name: size for name, size in arguments.items() if name not in self.sizes()}
        for name, size, stride in self.dimensions:
            parts = arguments.get(name, [name])
            if not isinstance(parts, (tuple, list)):
                raise ValueError(f"{name}: expected a tuple of new dimensions, found {parts!r}")
            known = {part: operator.index(given.pop(part)) for part in parts if part in given}
            rest = size // (math.prod(known.values()) or 1)
            sizes = {part: known.get(part, rest) for part in parts}
            fits = math.prod(sizes.values()) == size and min(sizes.values(), default=0) > 0
            if not fits or len(parts) - len(known) > 1:
                raise ValueError(
                    f"cannot split {name}={size} into {parts} with {known}; "
                    "give sizes that divide it for all new dimensions but one"
                )
            for part, part_size, step in Region.whole(sizes).dimensions:
                dimensions.append((part, part_size, step * stride))
        split = Region(self.offset, tuple(dimensions))
        if given or len(split.sizes()) < len(dimensions):
            raise ValueError(f"{arguments} has an unused or repeated name for {self.sizes()}")
        return split


@dataclasses.dataclass(unsafe_hash=True, repr=False)
class Mesh(Explained):
    """The base class of all meshes. A mesh is a value, so it can be compared and sent to actors."""

    _region: Region

    def slice(self: M, **indices: int | builtins.slice) -> M:
        """Returns a part of the mesh. An integer drops its dimension, and a slice keeps it."""
        return dataclasses.replace(self, _region=self._region.select(indices))

    def flatten(self: M, name: str) -> M:
        """Returns the same ranks in a single dimension."""
        return dataclasses.replace(self, _region=self._region.flatten(name))

    def split(self: M, **arguments: int | Sequence[str]) -> M:
        """Splits dimensions: `split(gpus=("dp", "tp"), tp=2)` turns 8 gpus into 4 by 2."""
        return dataclasses.replace(self, _region=self._region.split(arguments))

    def rename(self: M, **names: str) -> M:
        """Renames dimensions, as in `rename(hosts="replicas")`."""
        return Mesh.split(self, **{old: [new] for old, new in names.items()})

    @property
    def sizes(self) -> dict[str, int]:
        return self._region.sizes()

    @property
    def extent(self) -> Extent:
        return Extent(self._region.sizes())

    @property
    def _labels(self) -> list[str]:
        """Returns the names of the dimensions. Monarch's examples use this private name."""
        return self.extent.labels

    def size(self, dim: str | Sequence[str] | None = None) -> int:
        if dim is None:
            return len(self)
        return self.sizes[dim] if isinstance(dim, str) else math.prod(map(self.size, dim))

    def __len__(self) -> int:
        return math.prod(self._region.sizes().values())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._region.sizes()})"


@dataclasses.dataclass(repr=False)
class ValueMesh(Mesh, Generic[R]):
    """The results of a `call`, in the shape of the mesh. Iteration yields (point, value)."""

    _values: list[R]

    def item(self, **indices: int) -> R:
        values = self.slice(**indices).values()
        if len(values) != 1:
            raise KeyError(f"item() needs an index for each dimension of {self.sizes}")
        return values[0]

    def get(self, rank: int) -> R:
        return self.values()[rank]

    def values(self) -> list[R]:
        return [self._values[rank] for rank in self._region.ranks()]

    def items(self) -> list[tuple[Point, R]]:
        return [(Point(rank, self.extent), value) for rank, value in enumerate(self.values())]

    def __iter__(self) -> Iterator[tuple[Point, R]]:
        return iter(self.items())

    def __repr__(self) -> str:
        return f"ValueMesh({self.sizes}, {self.values()})"
