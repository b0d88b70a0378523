"""Sends the classes and functions of an imported script by name, with the globals that they use.

A proc that imports the script does not run the code under the `__main__` guard. If that code sets
`LR = args.lr`, the proc would still see the default. So a message that names a class or function
also carries the program's values of the globals, class attributes and default arguments it uses.
Each such value has a dotted path, such as "LR" or "Trainer.steps".

Only the main process records values, and procs pass on what they have received. Each value has a
version, which rises when the program changes the value. A proc assigns only newer versions, so what
its actors keep in globals survives later messages.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import hashlib
import itertools
import operator
import os
import pickle
import types
from collections.abc import Iterator
from typing import Any, NamedTuple

from teson.common.encoding import arrays
from teson.notices import NotChecked

from .. import services
from ..services import warn
from . import pickling, script

# A larger value is not sent if importing the script creates it. A proc checks its own instead.
_IMPORTED_BYTES_MAX = 2 << 30
_SCALARS = (type(None), int, float, str, bytes)
# A value of these types never changes its pickle, or need not stay shared between two globals.
_CONSTANTS = (*_SCALARS, types.ModuleType, types.BuiltinFunctionType, types.CodeType, enum.Enum)


class _Global(NamedTuple):
    version: int
    digest: bytes  # of the value's own pickle; empty if the value is not sent
    reaches: set[str]  # the paths that the value's code uses
    data: bytes = b""  # a pickled dict by path: the value, and all that share objects with it
    methods: frozenset[tuple[str, int]] = frozenset()  # see `_methods_of`
    arrays_digest: bytes = b""  # of a value that is too large to send; see `_digest_of_arrays`


class _Pickled(NamedTuple):
    digest: bytes
    reaches: set[str]
    mutables: dict[int, object]
    arrays_digest: bytes = b""


class _TooLarge(TypeError):
    """The value is too large to send, or lies on a GPU."""


# The lock `script.loading` guards the variables below.
_globals: dict[str, _Global] = {}
_versions = itertools.count(1)
# Values that need no second look while they stay bound, as `_identity` lists them.
_settled: dict[str, tuple[object, ...]] = {}
_packed: dict[str, tuple[int, bytes]] = {}  # valid until `_globals` changes
_applied: dict[str, int] = {}


class MessagePickler(pickling.Pickler):
    """Pickles a message. The definitions of a guarded script are pickled by name.

    If a first attempt has failed, `problem` says why. The pickler then uses names wherever it can.
    """

    problem = ""

    def reducer_override(self, value: Any) -> Any:
        if value is _definition or value is arrays.to_tensor or value is arrays.to_array:
            return NotImplemented  # This only saves the time of the look-ups below.
        name = script.name_of(value)
        if name and (self.problem or (script.program.is_guarded and script.is_imported(name))):
            with script.loading:
                return _definition, (name, *_pack(name), self.problem)
        cls = type(value)
        if self.problem and dataclasses.is_dataclass(cls):
            # What a cached_property holds can be computed again.
            state = getattr(value, "__dict__", {})
            cached = [
                key for key in state if type(getattr(cls, key, 0)) is functools.cached_property
            ]
            if cached:
                return object.__new__, (cls,), {key: state[key] for key in state.keys() - cached}
        return super().reducer_override(value)


class _GlobalPickler(pickling.Pickler):
    """Pickles one global. Other globals that its code uses are listed in `reaches`, not copied."""

    def __init__(self, bytes_max: int = arrays.MESSAGE_BYTES_MAX) -> None:
        super().__init__()
        self.reaches: set[str] = set()
        self._bytes_left = bytes_max

    def to_bytes(self, value: object) -> bytes:
        return arrays.to_bytes(*self.encode(value))

    def reducer_override(self, value: Any) -> Any:
        if (name := script.name_of(value)) and script.is_imported(name):
            self.reaches.add(name)
            return script.find, (name,)
        if value is _NAMESPACE:
            return script.namespace, ()
        if hasattr(type(value), "nbytes"):
            self._bytes_left -= value.nbytes
            if self._bytes_left < 0 or getattr(value, "is_cuda", False):
                raise _TooLarge("it is large, or on a GPU")
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:
            return reduced
        if reduced[0] is arrays.to_tensor:
            return arrays.to_tensor, (*reduced[1], value.requires_grad)
        if isinstance(value, types.FunctionType) and value.__globals__ is script.namespace():
            build, (code, _, *arguments), (attributes, slots), *rest = reduced
            self.reaches.update(slots["__globals__"])
            slots.update(__globals__={}, __module__="__main__")
            return build, (code, _NAMESPACE, *arguments), (attributes, slots), *rest
        return reduced


_NAMESPACE = object()


def _pickle(path: str, value: object) -> _Pickled:
    pickler = _GlobalPickler(_IMPORTED_BYTES_MAX) if script.is_imported(path) else _GlobalPickler()
    digest = hashlib.sha256(pickler.to_bytes(value)).digest()
    mutables = {
        address: each
        for address, (_, each) in pickler.memo.copy().items()
        if not isinstance(each, (*_CONSTANTS, tuple, type, types.FunctionType))
        and each is not _NAMESPACE
    }
    return _Pickled(digest, pickler.reaches, mutables)


class _ArrayHasher(_GlobalPickler):
    """Hashes the tensors and arrays within a value, on any device."""

    def __init__(self) -> None:
        super().__init__()
        self.sha = hashlib.sha256()

    def reducer_override(self, value: Any) -> Any:
        library = type(value).__module__.partition(".")[0]
        if library == "torch" and hasattr(value, "is_cuda") and arrays.is_dense(value):
            block = arrays.from_tensor(value.detach().cpu())[1]
        elif library == "numpy" and arrays.NUMPY_DTYPE.fullmatch(_dtype_of(value)):
            block = arrays.from_array(value)[1]
        else:
            return super().reducer_override(value)
        self.sha.update(arrays.MEMORY[block.address : block.address + block.size])
        return int, ()


def _dtype_of(value: Any) -> str:
    return str(value.dtype.str) if hasattr(type(value), "nbytes") else ""


def _digest_of_arrays(value: object) -> bytes:
    """Returns nothing for a value that cannot be walked."""
    hasher = _ArrayHasher()
    with contextlib.suppress(Exception):
        hasher.to_bytes(value)
        return hasher.sha.digest()
    return b""


def _members(path: str, definition: object) -> Iterator[str]:
    """Yields the paths within a class or function that the program may have changed."""
    yield from (each for each in script.outline().patched if each.rpartition(".")[0] == path)
    if isinstance(definition, types.FunctionType):
        defaults = [*(definition.__defaults__ or ()), *(definition.__kwdefaults__ or {}).values()]
        # A default may be the very object that a global names.
        shared = set(map(id, list(script.namespace().values())))
        if any(id(each) in shared and not isinstance(each, _CONSTANTS) for each in defaults):
            yield from (f"{path}.__defaults__", f"{path}.__kwdefaults__")
    elif isinstance(definition, type) and not issubclass(definition, enum.Enum):
        text = script.program.sources.get(script.program.path, b"")
        private_prefix = f"_{definition.__name__.lstrip('_')}__"
        for name, value in vars(definition).items():
            member = f"{path}.{name}"
            is_function = isinstance(value, types.FunctionType)
            if is_function and value.__qualname__ == member:
                yield from _members(member, value)
            elif name.startswith("__") or name.removeprefix(private_prefix).encode() not in text:
                continue  # This is the bookkeeping of Python or of a library.
            elif is_function or not hasattr(type(value), "__get__"):
                yield member


def _methods_of(path: str) -> frozenset[tuple[str, int]]:
    """Returns the name and line of each method of a class that the script's code implements."""
    cls = script.find(path)
    found = set()
    for name, value in vars(cls).items() if isinstance(cls, type) else ():
        if isinstance(value, (staticmethod, classmethod, property)):
            value = value.fget if isinstance(value, property) else value.__func__
        if isinstance(value, types.FunctionType) and value.__globals__ is script.namespace():
            found.add((name, value.__code__.co_firstlineno))
    return frozenset(found)


def _identity(value: object) -> tuple[object, ...]:
    """Returns the value, and for a class also its attributes."""
    return (value, *vars(value).values()) if isinstance(value, type) else (value,)


def _is_settled(path: str, value: object) -> bool:
    known = _settled.get(path, ())
    if len(known) == 1:
        return known[0] is value
    found = _identity(value)
    return len(known) == len(found) and all(map(operator.is_, known, found))


def _examine(path: str, value: object) -> _Pickled:
    outline = script.outline()
    name = path.partition(".")[0]
    uses = outline.uses.get(name, set())
    _settled[path] = _identity(value)
    if value is script.MISSING or path.startswith("__"):
        return _Pickled(b"", set(), {})
    if script.name_of(value) == path and script.is_imported(path):
        return _Pickled(b"", {*uses, *_members(path, value)}, {})
    is_borrowed = name not in outline.assigned and name not in outline.rebound
    if is_borrowed and isinstance(value, (types.MethodType, types.BuiltinMethodType)):
        return _Pickled(b"", set(), {})  # `from random import choice` uses each proc's generator.
    try:
        pickled = _pickle(path, value)
    except Exception as error:
        if isinstance(error, _TooLarge) and (digest := _digest_of_arrays(value)):
            del _settled[path]
            return _Pickled(b"", uses, {}, digest)
        if script.program.path:
            text = (
                f"the global {path} is not sent ({error}); procs get theirs by importing the script"
            )
            warn(NotChecked(text))
        return _Pickled(b"", uses, {})
    if pickled.mutables:
        del _settled[path]
    return pickled


def _record(examined: dict[str, _Pickled]) -> None:
    while examined:
        group = dict([examined.popitem()])
        members = list(group.values())
        for member in members:
            for path, other in list(examined.items()):
                if not member.mutables.keys().isdisjoint(other.mutables.keys()):
                    group[path] = examined.pop(path)
                    members.append(other)
        data = b""
        for path, (digest, reaches, _, arrays_digest) in group.items():
            known = _globals.get(path)
            methods = _methods_of(path)
            if not known or known != known._replace(
                digest=digest, reaches=reaches, methods=methods, arrays_digest=arrays_digest
            ):
                if digest and not data:
                    data = _GlobalPickler().to_bytes(
                        {each: script.stored_at(each) for each in group}
                    )
                _globals[path] = _Global(
                    next(_versions), digest, reaches, data, methods, arrays_digest
                )
                _packed.clear()


def _pack(name: str) -> tuple[int, bytes]:
    """Returns the highest version and the pickle of the globals that a class or function uses."""
    is_main = _is_main_process()
    if name in _packed and not is_main:
        return _packed[name]
    paths = [name]
    examined = {}
    for path in paths:
        reaches = _globals[path].reaches if path in _globals else set()
        if is_main:
            value = script.stored_at(path)
            if path not in _globals or not _is_settled(path, value):
                examined[path] = _examine(path, value)
                reaches = examined[path].reaches
        if reaches:
            paths += reaches.difference(paths)
    _record(examined)
    if name not in _packed:
        reached = {path: _globals[path] for path in paths if path in _globals}
        version = max((each.version for each in reached.values()), default=0)
        _packed[name] = version, pickle.dumps(reached, pickling.PROTOCOL)
    return _packed[name]


def warn_of_own_settings(cls: type) -> None:
    """Warns of each global of `cls` that this proc has changed, since such changes are not sent."""
    if name := script.name_of(cls):
        with script.loading:
            for path, sent in pickle.loads(_pack(name)[1]).items():
                if _differs(path, sent) and not _equals(path, sent):
                    text = f"{name} gets the main program's {path}; pass this proc's as an argument"
                    warn(NotChecked(text))


def _equals(path: str, sent: _Global) -> bool:
    """Compares with `==` too, since equal values, such as sets, may have different pickles."""
    with contextlib.suppress(Exception):
        copy = pickling.load(memoryview(sent.data))[path]
        is_alike = not _differs(path, sent._replace(digest=_pickle(path, copy).digest))
        return is_alike or bool(copy == script.stored_at(path))
    return False


def _is_main_process() -> bool:
    return services.own_proc == services.MAIN_PROC and not script.is_adopted


def _definition(name: str, version: int, packed: bytes, problem: str) -> object:
    if not _is_main_process() and version > _applied.get(name, -1):
        with script.loading:
            script.ensure_imported()
            if script.program.path:
                _apply(pickle.loads(packed))
            _applied[name] = version
    if (found := script.find(name)) is script.MISSING:
        raise TypeError(
            f"cannot send {name}: {problem or 'importing the script does not define it'}. Create "
            "such objects in the actor, or define them at the top level of a script that starts "
            'its actors under `if __name__ == "__main__":`'
        )
    return found


def _apply(received: dict[str, _Global]) -> None:
    newer = {
        path: each
        for path, each in received.items()
        if path not in _globals or each.version > _globals[path].version
    }
    for path, each in newer.items():
        if each.arrays_digest and each.arrays_digest != _digest_of_arrays(script.stored_at(path)):
            raise TypeError(
                f"the global {path} is too large to send, or on a GPU, and importing the script "
                "here gives it other values than the program has. Load it in the actor"
            )
    differing = {each.data: each.version for path, each in newer.items() if _differs(path, each)}
    for data in sorted(differing, key=differing.__getitem__):
        for path, value in pickling.load(memoryview(data)).items():
            if owner := path.rpartition(".")[0]:
                setattr(script.find(owner), path.rpartition(".")[2], value)
                continue
            if path not in _globals and script.is_imported(path) and _may_be_per_proc(value):
                text = f"importing the script here gave another {path}; actors use the program's"
                warn(NotChecked(text))
            script.namespace()[path] = value
    for path, each in newer.items():  # `_members` cannot see setattr, or an alias of the class.
        for name in dict(each.methods ^ _methods_of(path)):
            text = f"the program's {path}.{name} is not sent; patch it as `{path}.{name} = ...`"
            warn(NotChecked(text))
    _globals.update(newer)
    _packed.clear()


def _may_be_per_proc(value: object) -> bool:
    """Returns whether the user may expect a value for each proc, as of a host name or a seed."""
    is_generator = type(value).__module__.startswith(("random", "numpy.random"))
    return is_generator or isinstance(value, (*_SCALARS, os.PathLike))


def _differs(path: str, wanted: _Global) -> bool:
    """Returns whether this process must replace its value.

    An equal value is kept, since other objects of the imported script may refer to it.
    """
    if wanted.digest and (value := script.stored_at(path)) is not script.MISSING:
        with contextlib.suppress(Exception):
            return _pickle(path, value).digest != wanted.digest
    return bool(wanted.digest)
