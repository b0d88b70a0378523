"""The variables of a data set and a collator, which together are a loader's *batch makers*."""

from __future__ import annotations

import dis
import io
import types
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from teson.launch import NamedObjects
from teson.launch.state.holders import is_unwatched
from teson.launch.state.variables import ATOMS, Variable, is_user_class, is_user_object, walk

from .contents import Contents, has_contents

_VARIABLES_MAX = 400
Snapshot = list[Any]  # the value of each variable at some time


def makers_of(dataset: Any, collator: Any) -> NamedObjects:
    """Returns the script's data set and collator, under the names that messages use."""
    if hasattr(type(dataset), "_teson_parts"):  # a Trainer's SeededDataset
        dataset, collator = dataset._teson_parts()
        collator = getattr(collator, "data_collator", collator)
    name = getattr(collator, "__name__", type(collator).__name__)
    return {type(dataset).__name__: dataset, name: collator}


def _variables_of(makers: NamedObjects) -> list[Variable]:
    """Returns the makers' attributes, and the global variables that their code reads."""

    def opens(value: object) -> bool:
        is_wrapper = not vars(value).keys().isdisjoint(("dataset", "datasets"))
        is_maker = any(value is each for each in makers.values())
        return not _is_trainer(value) and (is_maker or is_wrapper or is_user_object(value))

    roots = [Variable(name, each) for name, each in makers.items()]
    for found in list(walk(roots, _VARIABLES_MAX, opens)):
        if is_user_object(found.value):
            for name in ("__getitem__", "__getitems__", "__call__"):
                method = getattr(type(found.value), name, None)
                roots.append(Variable(f"{found.path}.{name}", method))
    return _without_unread_globals(list(walk(roots, _VARIABLES_MAX, opens)))


def watched_variables(makers: NamedObjects) -> list[Variable]:
    """Returns all variables in which the makers may have state, including their classes'."""
    found = _variables_of(makers)
    classes = dict.fromkeys(base for each in found for base in type(each.value).__mro__)
    roots = [
        Variable(f"{cls.__name__}.{name}", value, vars(cls), name)
        for cls in filter(is_user_class, classes)
        for name, value in vars(cls).items()
        if not name.startswith("__")
    ]
    of_classes = walk(roots, _VARIABLES_MAX, lambda x: is_user_object(x) and not _is_trainer(x))
    return found + _settings_of_libraries(found) + _without_unread_globals(list(of_classes))


def _is_trainer(value: object) -> bool:
    return "callback_handler" in vars(value)


def _without_unread_globals(variables: list[Variable]) -> list[Variable]:
    """`walk` takes an attribute such as `self.batch` for the global variable of that name too."""
    functions = (each.value for each in variables if type(each.value) is types.FunctionType)
    operations = (operation for each in functions for operation in dis.Bytecode(each))
    read = {each.argval for each in operations if each.opname == "LOAD_GLOBAL"}
    globals_ = (x for x in variables if type(x.owner) is dict and "__builtins__" in x.owner)
    unread = [each for each in globals_ if each.key not in read]
    prefixes = tuple(each.path + separator for each in unread for separator in ".[")
    dropped = set(map(id, unread))
    return [x for x in variables if id(x) not in dropped and not x.path.startswith(prefixes)]


def _settings_of_libraries(variables: list[Variable]) -> list[Variable]:
    """Returns the public settings of the libraries' objects among the `variables`' values.

    Examples are a tokenizer's `model_max_length`, and the `size` of a transform."""

    def opens(value: object) -> bool:
        is_model = isinstance(value, torch.nn.Module) and any(True for _ in value.parameters())
        return not (is_model or _is_trainer(value) or is_unwatched(value))

    known = {(id(each.owner), each.key) for each in variables}
    roots = [Variable(x.path, x.value) for x in variables if type(x.value) not in ATOMS]
    roots = [each for each in roots if not has_contents(each.value)]
    return [
        each
        for each in walk(roots, 2 * _VARIABLES_MAX, opens, enters_code=False)
        if type(each.owner) is dict
        and type(each.value) in (*ATOMS, tuple, list)
        and not str(each.key).startswith("_")
        and (id(each.owner), each.key) not in known
    ]


def iterators_in(makers: NamedObjects) -> list[str]:
    """Returns the names of the makers' iterators, whose progress can be neither seen nor undone."""
    return [
        each.path
        for each in _variables_of(makers)
        if hasattr(type(each.value), "__next__")
        and not issubclass(type(each.value), io.IOBase)
        and not is_unwatched(each.value)
    ]


class _Default(NamedTuple):
    """An attribute that an object takes from its class, until the script assigns it."""

    path: str
    instance: object
    name: str

    def read(self) -> Any:
        return vars(self.instance).get(self.name, vars(type(self.instance))[self.name])

    def assign(self, value: object) -> None:
        vars(self.instance)[self.name] = value
        if value is vars(type(self.instance))[self.name]:
            del vars(self.instance)[self.name]


class MakerSettings:
    """Lets a batch be loaded late, with the settings that it had when plain Python would load it.

    A script may change its collator after each step, as a curriculum does. The batch that
    Accelerate has read ahead must not see that change, on whichever worker it is loaded."""

    def __init__(self, makers: NamedObjects, looks_inside: bool = False) -> None:
        """With `looks_inside`, the settings include what the script may change in place."""
        found = _variables_of(makers)
        self._variables: list[Variable | Contents | _Default]
        self._variables = [x for x in found if x.owner is not None]
        if looks_inside:
            self._variables += _settings_of_libraries(found)
            self._variables += (
                _Default(f"{path}.{name}", each, name)
                for path, each in makers.items()
                if type(each).__dictoffset__ and is_user_object(each)
                for name, value in vars(type(each)).items()
                if type(value) in ATOMS and not name.startswith("__") and name not in vars(each)
            )
            # These come last, so that assigning them has the last word on a container's entries.
            containers = {id(x.value): x for x in reversed(found) if has_contents(x.value)}
            self._variables += (Contents(each.path, each.value) for each in containers.values())
        self._caches: set[int] = set()  # the variables that loading changes, by index

    def snapshot(self) -> Snapshot:
        return [each.read() for each in self._variables]

    def snapshot_with(self, values: dict[str, Any]) -> Snapshot:
        """Returns a snapshot in which some variables, by their paths, have other `values`."""
        return [values.get(each.path, each.read()) for each in self._variables]

    def changes_since(self, snapshot: Snapshot) -> dict[str, Any]:
        """Returns the present values of the variables that the script has changed, by path."""
        return {
            variable.path: new
            for index, (variable, old) in enumerate(zip(self._variables, snapshot))
            if (new := variable.read()) is not old and index not in self._caches
        }

    @contextmanager
    def as_of(self, snapshot: Snapshot | None) -> Iterator[None]:
        """Surrounds a load, and undoes the script's changes since `snapshot` for its length."""
        present = self.snapshot()
        rewound = []
        for index, value in enumerate(snapshot or ()):
            if value is not present[index] and index not in self._caches:
                self._variables[index].assign(value)
                rewound.append(index)
        before = self.snapshot() if rewound else present
        try:
            yield
        finally:
            after = enumerate(self.snapshot())
            self._caches.update(index for index, value in after if value is not before[index])
            for index in rewound:
                self._variables[index].assign(present[index])
