"""Finds the containers, tables and texts that a script fills as it trains, and restores them.

Few checkpoints hold such a *history*. After a restart it would begin anew, and so would each file
that the script writes from it. A history is known by its growth: it was empty, or is still the same
object, and has gained entries since this process first saw it.
"""

from __future__ import annotations

import ast
import base64
import collections
import contextlib
import dataclasses
import math
import sys
import types
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, NamedTuple

from teson.common.encoding import codec
from teson.common.own_code import syntax_of, write_back_locals
from teson.torchrun.restart import variables

# Over so many entries, with over so many values each, are a cache of samples and no history.
_ROWS_MAX, _COLUMNS_MAX = 1024, 64
_VALUES_MAX = _ROWS_MAX * _COLUMNS_MAX  # A larger array is an activation, or a copy of weights.
Stored = dict[str, str | int]  # by path: an encoded history, or the length of another list


class _Found(NamedTuple):
    path: str  # the function, the variable and the attributes, with spaces between them
    value: Any
    file: str | None  # the source of the function or class that holds it, unless a library's
    assign: Callable[[Any], object] = lambda _: None


@dataclasses.dataclass
class _Tensor:
    """The codec takes only tensors in host memory."""

    on_host: Any
    device: str


@dataclasses.dataclass
class _Table:
    """A DataFrame of pandas."""

    index: list[Any]
    index_name: Any
    columns: dict[Any, tuple[list[Any], str]]  # each column's values and dtype


class Histories:
    def __init__(self) -> None:
        self._first: dict[str, tuple[int, object]] = {}  # each container's size and identity
        self._lengths: dict[str, int] = {}  # of all lists, at the latest `note`

    def note(self) -> list[_Found]:
        """Returns the containers that have grown, and remembers the new ones."""
        grown = []
        self._lengths = {}
        for found in _containers():
            try:
                size = _size_of(found.value)
            except RecursionError:  # A dict contains itself.
                continue
            if type(found.value) is list:
                self._lengths[found.path] = size
            # A list that is made anew for each epoch may get the address of an earlier one.
            head = found.value[0] if isinstance(found.value, list) and size else None
            identity = id(found.value), id(head)
            first_size, first_identity = self._first.setdefault(found.path, (size, identity))
            is_same = identity == first_identity or isinstance(found.value, str)
            if size > first_size and (is_same or not first_size):
                grown.append(found)
        return grown

    def read(self, only_lasting: bool) -> Stored:
        """Leaves out the histories that hold more than plain data.

        `only_lasting` also leaves out those that the script may begin anew, as for each epoch."""
        grown = self.note()
        stored: Stored = dict(self._lengths)
        for found in grown:
            with contextlib.suppress(TypeError, RuntimeError):
                if not (only_lasting and _may_be_reset(found)):
                    data = codec.encode(_packed(found.value))
                    stored[found.path] = base64.b64encode(data).decode()
        return stored

    def restore(self, stored: Stored) -> None:
        """Fills each container that lacks entries, unless the script has loaded those itself."""
        every = list(_containers()) if stored else []
        lists = ((x.value, stored.get(x.path, 0)) for x in every if type(x.value) is list)
        loaded = [each for each, length in lists if type(length) is int and len(each) > length]
        for path, container, _, assign in every:
            if isinstance(text := stored.get(path), str):
                saved = _unpacked(codec.decode(memoryview(base64.b64decode(text))))
                if isinstance(container, type(saved)) and _size_of(container) < _size_of(saved):
                    if not _begins_in(saved, loaded):
                        assign(_filled(container, saved))
                self._first[path] = 0, None


def _begins_in(saved: object, lists: list[list[Any]]) -> bool:
    """A script may read its earlier entries into another list, and write both lists."""
    return type(saved) is list and any(repr(saved[0]) in map(repr, each) for each in lists)


def _containers() -> Iterator[_Found]:
    """Yields the possible histories in the script's variables and in its objects.

    A library's object is entered only to find the script's objects, such as a Trainer's callbacks.
    """
    import torch
    from torch.utils.data import DataLoader, Dataset, Sampler

    closed = type, types.ModuleType, types.FunctionType, torch.Tensor, DataLoader, Dataset, Sampler
    array = getattr(sys.modules.get("numpy"), "ndarray", list)
    table = getattr(sys.modules.get("pandas"), "DataFrame", list)
    kinds = list, dict, set, str, collections.deque, array, table
    scopes = [(frame, dict(own)) for frame, own in variables.of_script()]
    pending = [
        _Found(f"{code.co_name} {name}", value, code.co_filename, partial(_assign, frame, name))
        for frame, own in reversed(scopes)
        for code in [frame.f_code]
        for name, value in (frame.f_globals | own).items()
        if not name.startswith("__")
    ]
    seen: set[int] = set()
    for found in pending:  # The list grows.
        path, value, file, _ = found
        cls = type(value)
        if id(value) in seen or issubclass(cls, closed):
            continue
        if issubclass(cls, kinds):
            if file is not None:
                if cls is not str:  # Equal texts may be one object.
                    seen.add(id(value))
                yield found
            # One object of each class finds the callbacks, and spares a walk through a data set.
            for kind, each in dict(zip(map(type, value), value)).items() if cls is list else ():
                if variables.source_of(kind):
                    pending.append(_Found(f"{path} {kind.__name__}", each, None))
        elif cls.__dictoffset__:
            seen.add(id(value))
            source = variables.source_of(cls)
            attributes = object.__getattribute__(value, "__dict__")
            for name, each in list(attributes.items()):
                assign = partial(attributes.__setitem__, name)
                pending.append(
                    _Found(f"{path} {name}", each, file if source == "" else source, assign)
                )


def _assign(frame: types.FrameType, name: str, value: object) -> None:
    own = frame.f_locals
    (own if name in own else frame.f_globals)[name] = value
    write_back_locals(frame)


def _may_be_reset(found: _Found) -> bool:
    function, *names = found.path.split()
    frames = [frame for frame, _ in variables.of_script()]
    while frames and frames.pop(0).f_code.co_name != function:
        pass
    is_called_in_loop = any(x.f_lineno in _resets_in(x.f_code.co_filename)[0] for x in frames)
    return is_called_in_loop or names[-1] in _resets_in(found.file)[1]


@cache
def _resets_in(file: str) -> tuple[set[int], set[str]]:
    """Returns the lines within loops, and the names that are cleared, or assigned repeatedly."""
    nodes = list(ast.walk(syntax_of(file)))
    loops = (each for each in nodes if isinstance(each, ast.For | ast.While))
    lines = {line for each in loops for line in range(each.lineno, (each.end_lineno or 0) + 1)}
    counts = collections.Counter[str]()
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr == "clear":
            counts[_name_of(node.value)] += 2
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Del):
            counts[_name_of(node)] += 2
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            counts[node.id] += 2 * (node.lineno in lines)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            counts[node.attr] += 1 + (node.lineno in lines)
    return lines, {name for name, count in counts.items() if count > 1}


def _name_of(node: ast.expr) -> str:
    if isinstance(node, ast.Subscript):
        return _name_of(node.value)
    return getattr(node, "id", getattr(node, "attr", ""))


def _size_of(value: Any) -> int:
    """Counts the entries of a container, or of all containers in a dict."""
    cls = type(value)
    if issubclass(cls, dict) and len(value) <= _ROWS_MAX:
        return sum(map(_size_of, list(value.values())))
    if cls.__name__ == "ndarray" and value.dtype.kind in "iuf" and value.size <= _VALUES_MAX:
        return int(((value != 0) & (value == value)).sum())  # It may begin with zeros or NaN.
    if issubclass(cls, list | tuple | dict | set | str | collections.deque):
        return len(value)
    return math.prod(value.shape) if cls.__name__ in ("Tensor", "ndarray", "DataFrame") else 1


def _filled(container: Any, saved: Any) -> Any:
    """Changes the container in place if it can, since the script may have other names for it."""
    if not isinstance(container, type(saved)):
        return saved
    if isinstance(container, dict):
        makes_entries = isinstance(container, collections.defaultdict)
        for key, value in saved.items():
            present = container[key] if makes_entries or key in container else None
            container.pop(key, None)  # The keys get their saved order.
            container[key] = _filled(present, value)
    elif isinstance(container, list | set | collections.deque):
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(saved)
    elif type(saved).__name__ == "DataFrame":
        container.__init__(saved)
    elif type(saved).__name__ == "ndarray" and container.shape == saved.shape:
        container[...] = saved
    else:
        return saved
    return container


def _packed(value: Any) -> Any:
    """Returns the value as the codec takes it. Raises TypeError for samples and weights."""
    cls = type(value)
    if cls in (float, int, str):
        return value
    if isinstance(value, list | dict | collections.deque) and len(value) > _ROWS_MAX:
        if (
            _size_of(next(iter(value.values() if isinstance(value, dict) else value)))
            > _COLUMNS_MAX
        ):
            raise TypeError
    if isinstance(value, dict):
        return {key: _packed(each) for key, each in list(value.items())}
    if cls in (list, tuple, collections.deque):
        return cls(map(_packed, value))
    if cls.__name__ == "DataFrame":
        columns = {name: (_packed(x.tolist()), str(x.dtype)) for name, x in value.items()}
        return _Table(value.index.tolist(), value.index.name, columns)
    if cls.__name__ == "Parameter" or (hasattr(cls, "shape") and _size_of(value) > _VALUES_MAX):
        raise TypeError
    return _Tensor(value.detach().cpu(), str(value.device)) if cls.__name__ == "Tensor" else value


def _unpacked(value: Any) -> Any:
    cls = type(value)
    if cls is dict:
        return {key: _unpacked(each) for key, each in value.items()}
    if cls in (list, tuple, collections.deque):
        return cls(map(_unpacked, value))
    if cls is _Table:
        pandas = sys.modules["pandas"]
        index = pandas.Index(value.index, name=value.index_name)
        columns = value.columns.items()
        series = {name: pandas.Series(_unpacked(x), index, dtype) for name, (x, dtype) in columns}
        return pandas.DataFrame(series, index)
    return value.on_host.to(value.device) if cls is _Tensor else value
