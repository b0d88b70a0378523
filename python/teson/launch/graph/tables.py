"""Takes the tables of pandas apart into plain data, and puts them together again."""

from __future__ import annotations

import sys
from typing import Any

import numpy


def is_table(value: object) -> bool:
    pandas = sys.modules.get("pandas")
    return type(value) in (getattr(pandas, "DataFrame", None), getattr(pandas, "Series", None))


def parts_of(table: Any) -> list[Any]:
    """Returns copies of the index, the column names and the columns."""
    index = _index_parts(table.index)
    if table.ndim == 1:
        return [index, None, _column_parts(table)]
    return [index, _index_parts(table.columns), [_column_parts(x) for _, x in table.items()]]


def _column_parts(column: Any) -> list[Any]:
    if isinstance(column.dtype, numpy.dtype) and not column.dtype.hasobject:
        values = column.to_numpy(copy=True)
        is_time = values.dtype.kind in "mM"
        return [values.view(numpy.int64) if is_time else values, str(column.dtype), column.name]
    return [column.tolist(), str(column.dtype), column.name]


def _index_parts(index: Any) -> list[Any]:
    return [_column_parts(index.get_level_values(level)) for level in range(index.nlevels)]


def build(index: list[Any], names: list[Any] | None, columns: list[Any]) -> Any:
    """Reverses `parts_of`. Raises KeyError if the script has not imported pandas."""
    pandas = sys.modules["pandas"]

    def column(values: Any, dtype: str, name: object) -> Any:
        values = values if type(values) is list else values.view(dtype)
        return pandas.Series(values, dtype=dtype, name=name)

    def index_of(levels: list[Any]) -> Any:
        built = [pandas.Index(each, dtype=each.dtype) for each in (column(*x) for x in levels)]
        return built[0] if len(built) == 1 else pandas.MultiIndex.from_arrays(built)

    if names is None:
        return column(*columns).set_axis(index_of(index))
    by_number = {number: column(*each) for number, each in enumerate(columns)}
    table = pandas.DataFrame(by_number, index=range(len(index[0][0])))
    return table.set_axis(index_of(index)).set_axis(index_of(names), axis=1)


def exact_parts_of(table: Any) -> list[Any] | None:
    """Returns None if `build` would give another table, as for the order of categories."""
    try:
        parts = parts_of(table)
        return parts if not table.attrs and table.equals(build(*parts)) else None
    except (TypeError, ValueError):
        return None
