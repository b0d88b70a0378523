"""Proves in each round that no item depends on what earlier items have added to a variable.

A *tally* is a number, list or deque that items add to. An item that runs apart from the earlier
items cannot know the tally's true value, and so starts from one of these:

- A *meter* is a tally that items do not read. For a number, the item gets an `_Unknown`, which can
  only be added to. A list or a deque has a class during the item that notices other uses.
- A *counter* is a tally that items read. The item gets the value that it has if each earlier item
  has added the usual *stride*, and must add that stride itself. For a list, that is its length, and
  the earlier items' elements are `_Unknown`.

An item that does anything else reports a *doubt*, and the round is computed again in order.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import operator
import weakref
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from typing import Any

from teson.launch.state.census import Census
from teson.launch.state.holders import WHOLE, Appended, Holder, Path, are_identical
from teson.launch.state.values import map_leaves

# For a tally's path: its stride, whether items read it, and the number of doubted rounds in a row.
Known = dict[Path, tuple[int, bool, int]]
# For a tally's path: what the item has added in the place of the stride, or None after a read.
Doubts = dict[Path, int | None]
_LASTING_DOUBTS = 3  # A new counter takes two rounds: one for the read, and one for its stride.


class _Unknown:
    """Stands for a value that earlier items determine. Any use but a sum counts as a read."""

    def __init__(self, value: Any, path: Path, item: Tallies) -> None:
        self._value = value
        self._path = path
        self._item = item
        item.given.append((path, weakref.ref(self)))

    def _read(self) -> Any:
        self._item.doubts[self._path] = None
        return self._value

    def __add__(self, other: object) -> _Unknown:
        return _Unknown(self._value + _plain(other), self._path, self._item)

    def __sub__(self, other: object) -> _Unknown:
        return _Unknown(self._value - _plain(other), self._path, self._item)

    __radd__ = __add__

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # `isinstance` asks for it, as in `Module.__setattr__`.
        return int if type(self._value) is int else float

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._value, name)
        self._read()
        return found

    @classmethod
    def __torch_function__(cls, func: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        return func(*map_leaves(_plain, args), **map_leaves(_plain, kwargs or {}))


class _WatchedList(list[Any]):
    """The class of a list that is only appended to. Any other use makes it a plain list again."""

    __slots__ = ()


class _WatchedDeque(deque[Any]):
    __slots__ = ()


WATCHED: dict[type, type] = {list: _WatchedList, deque: _WatchedDeque}


def _set_class(values: object, cls: type) -> None:
    """Python refuses to assign a list's `__class__`, although both classes have the same layout.

    Another object in the list's place would miss the reads through the script's other names."""
    if cls not in WATCHED:  # The garbage collector counts an instance's reference to such a class.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(cls))
    offset = object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p)
    ctypes.c_void_p.from_address(id(values) + offset).value = id(cls)


def _ending_watch(plain: type, name: str) -> Callable[..., Any]:
    def use(values: object, /, *arguments: object, **keywords: object) -> Any:
        _set_class(values, plain)
        return getattr(values, name, lambda _: NotImplemented)(*arguments, **keywords)

    return use


def _plain(value: object) -> Any:
    return value._read() if type(value) is _Unknown else value


def _reading(function: Callable[..., Any], order: int = 1) -> Callable[..., Any]:
    return lambda *operands: function(*map(_plain, operands[::order]))


def _add_reads() -> None:
    """Python looks up special methods in the class, where `__getattr__` does not see them."""
    names = "eq ne lt le gt ge neg pos invert index getitem".split()
    functions = [getattr(operator, name) for name in names] + [math.floor, math.ceil, math.trunc]
    functions += abs, bool, int, float, round, hash, str, repr, format
    reads: dict[str, Any] = {each.__name__: _reading(each) for each in functions}
    for name in "mul truediv floordiv mod pow lshift rshift and or xor".split():
        reads[name] = _reading(getattr(operator, f"__{name}__"))
        reads[f"r{name}"] = _reading(getattr(operator, f"__{name}__"), order=-1)
    reads |= {"rsub": _reading(operator.sub, order=-1), "divmod": _reading(divmod)}
    for name, method in reads.items():
        setattr(_Unknown, f"__{name}__", method)
    # Of these, the first three append, and the others do not touch the elements.
    harmless = "append extend __iadd__ __new__ __init__ __getattribute__ __class_getitem__".split()
    for plain, watched in WATCHED.items():
        methods = {name for name, each in vars(plain).items() if callable(each)}
        for name in {"__radd__", "__reduce_ex__", *methods}.difference(harmless):
            setattr(watched, name, _ending_watch(plain, name))


_add_reads()


class Tallies:
    """The tallies of one round. All workers that have seen the same rounds know the same ones."""

    def __init__(self, census: Census, known: Known) -> None:
        self._census = census
        self.known = known
        # The next three fields describe the latest item.
        self.doubts: Doubts = {}
        self.replaced: list[Path] = []  # the meters to which it has assigned an unrelated value
        self.given: list[tuple[Path, weakref.ref[_Unknown]]] = []

    def learn(self, path: Path, old: Any, by_item: list[Any]) -> None:
        """Adds a tally, unless it is known. `by_item` has the value that each item has left."""
        if type(old) is list:
            strides = {len(each.tail) if type(each) is Appended else 0 for each in by_item}
        else:
            strides = {new - old if type(new) is type(old) is int else 0 for new in by_item}
        self.known.setdefault(path, (strides.pop() if len(strides) == 1 else 0, False, 0))

    @contextlib.contextmanager
    def item(self, number: int, follows_earlier: bool) -> Iterator[None]:
        """Surrounds an item. Afterwards each tally has its old value, plus what the item added."""
        self.doubts = {}
        self.replaced = []
        self.given = []
        with contextlib.ExitStack() as stack:
            for path, (stride, is_read, _) in {} if follows_earlier else self.known.items():
                try:
                    holder = self._census.find(path[:-1])
                except KeyError:
                    continue
                key = path[-1]
                if key == WHOLE and type(values := holder.value) in WATCHED:
                    is_counted = is_read and type(values) is list
                    if is_counted:
                        stack.enter_context(self._padded(path, values, number * stride, stride))
                    elif number and type(values) is list:  # Native code may bypass its methods.
                        stack.enter_context(self._padded(path, values, 1, None))
                    if number and not is_counted:
                        stack.enter_context(self._watching(path, values))
                elif type(holder.get(key)) not in (int, float):
                    continue
                elif key in holder.differences():  # A cell is also a variable of its frame.
                    continue
                elif is_read:
                    stack.enter_context(self._counter(path, holder, number, stride))
                elif number:
                    stack.enter_context(self._meter(path, holder))
            yield

    @contextlib.contextmanager
    def _meter(self, path: Path, holder: Holder) -> Iterator[None]:
        key = path[-1]
        holder.assign(key, _Unknown(holder.get(key), path, self))
        yield
        new = _present(holder, key)
        if type(new) is _Unknown:
            holder.assign(key, new._value if new._path == path else new._read())
        else:
            self.replaced.append(path)

    @contextlib.contextmanager
    def _counter(self, path: Path, holder: Holder, number: int, stride: int) -> Iterator[None]:
        key = path[-1]
        old = holder.get(key)
        start = old + number * stride
        holder.assign(key, start)
        yield
        new = _present(holder, key)
        if type(new) is type(old) and new == start + stride:
            holder.assign(key, old + stride)
        else:
            self.doubts[path] = new - start if type(new) is type(old) is int else None

    @contextlib.contextmanager
    def _watching(self, path: Path, values: Any) -> Iterator[None]:
        plain = type(values)
        _set_class(values, WATCHED[plain])
        try:
            yield
            if type(values) is plain:
                self.doubts[path] = None
        finally:
            _set_class(values, plain)

    @contextlib.contextmanager
    def _padded(
        self, path: Path, values: list[Any], count: int, stride: int | None
    ) -> Iterator[None]:
        size = len(values)
        end = size + count
        padding = [_Unknown(0.0, path, self)] * count
        values += padding
        yield
        if len(values) < end or not are_identical(values[size:end], padding):
            self.doubts[path] = None
            return
        del values[size:end]
        if stride is not None and len(values) != size + stride:
            self.doubts.setdefault(path, len(values) - size)

    def explain(self, error: Exception) -> bool:
        """Whether an item may have failed only because it has got a stand-in for a value."""
        if _Unknown.__name__ in str(error):
            self.doubts |= {path: None for path, _ in self.given}
        return bool(self.doubts)

    def note_copies(self) -> None:
        """An `_Unknown` that outlives its item has been stored elsewhere, and so counts as read."""
        self.doubts |= {path: None for path, unknown in self.given if unknown() is not None}

    def settle(self, by_item: list[Doubts]) -> list[Path]:
        """Learns from the doubts of a round's items. Returns the tallies whose doubts last."""
        for path, (stride, is_read, rounds) in self.known.items():
            added = [each[path] for each in by_item if path in each]
            is_even = None not in added and added == added[:1] * len(by_item)
            if added and is_even:
                stride = added[0] or 0
            elif added:  # A tally that grows unevenly is a meter again, since reads may be rare.
                is_read = not is_read or len(added) == 1
            self.known[path] = stride, is_read, rounds + 1 if added else 0
        return [path for path, (_, _, rounds) in self.known.items() if rounds >= _LASTING_DOUBTS]


def _present(holder: Holder, key: Hashable) -> Any:
    return holder.differences().get(key, holder.get(key))
