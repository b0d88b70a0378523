"""Declares and applies patches of other libraries. launch/compat.py and torchrun/patches.py hold
the declarations."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

# This is a library's own function, as a wrapper gets it. Its signature varies between versions, so
# wrappers pass on the arguments that they do not read, and annotate those as `object`.
Original = Callable[..., Any]


class MissingName(Exception):
    """The installed release of a library lacks a declared name."""


class Dependency(NamedTuple):
    """Names in one package, and the `versions` that are known to have them all.

    `names` has them by owner, which is "module" or "module:Class". A name is an attribute, a
    "method(parameter)", or an attribute of instances: "self.name". Patched ones end with "=".
    An owner without names only has to exist, and "module|module" gives alternatives for it.

    A group that has `without` is optional: a missing name only makes `losses` warn.
    """

    package: str
    versions: str
    names: dict[str, str]
    purpose: str = ""  # for the reference page
    without: str = ""  # what Tesón can no longer see or do if a name is missing
    since: str = "0"  # Older releases never had the names, and get no warning.

    def missing(self, text: str) -> Exception:
        """The error that the other methods raise for a name that the package lacks."""
        return MissingName(text)

    def check(self) -> None:
        """Looks up all names."""
        for owner in self.names:
            for name in self.members(owner):
                self._find(owner, name)

    def is_met(self) -> bool:
        """Whether all names exist. It is for names that some supported releases lack."""
        try:
            self.check()
        except type(self.missing("")):
            return False
        return True

    def first_missing(self) -> str:
        """Returns a name that the script's libraries lack, or "". This method imports nothing.

        In a module that the script has not imported, only the module's existence is checked.
        """
        for owner in self.names:
            modules = owner.partition(":")[0].split("|")
            library = sys.modules.get(modules[0].partition(".")[0])
            if library is None or _release(_version(library)) < _release(self.since):
                continue
            if not any(map(_exists, modules)):
                return modules[-1]
            for name in self.members(owner) if modules[0] in sys.modules else ():
                if self._look_up(owner, name) is None:
                    return f"{owner.replace(':', '.')}.{name.removeprefix('self.')}"
        return ""

    def members(self, owner: str) -> list[str]:
        """Returns the names that are declared for `owner`, without the mark of a patch."""
        return self.names[owner].replace("=", "").split()

    def replace(self, path: str, value: object) -> None:
        """Patches "module:name" or "module:Class.name"."""
        setattr(*self._target(path), value)

    def wrap(self, path: str) -> Callable[[Callable[..., Any]], None]:
        """Patches like `replace` with the decorated function, which gets the original first."""
        found = self.original(path)
        original = found.__func__ if isinstance(found, (classmethod, staticmethod)) else found

        def install(wrapper: Callable[..., Any]) -> None:
            @functools.wraps(original)
            def patched(*arguments: object, **keywords: object) -> object:
                return wrapper(original, *arguments, **keywords)

            self.replace(path, patched if found is original else type(found)(patched))

        return install

    @contextmanager
    def wrapping(self, path: str, wrapper: Callable[..., Any]) -> Iterator[None]:
        """Patches like `wrap` for the length of a block."""
        original = self.original(path)
        self.wrap(path)(wrapper)
        try:
            yield
        finally:
            self.replace(path, original)

    @contextmanager
    def overriding(self, instance: object, **attributes: object) -> Iterator[None]:
        """Patches declared attributes of one object for the length of a block."""
        declared = " ".join(self.names.values()).replace("self.", "").split()
        assert all(f"{name}=" in declared for name in attributes), f"declare {list(attributes)}"
        own = vars(instance)
        before = {name: own[name] for name in attributes if name in own}
        own.update(attributes)
        try:
            yield
        finally:
            for name in attributes:
                own.pop(name, None)
            own.update(before)

    def original(self, path: str) -> Any:
        """Returns what a patch would replace: None for an attribute of instances."""
        return inspect.getattr_static(*self._target(path), None)

    def _target(self, path: str) -> tuple[Any, str]:
        """Returns the object and the attribute that a declared patch replaces."""
        is_in_class = "." in path.partition(":")[2]
        owner, _, name = path.rpartition("." if is_in_class else ":")
        if owner.endswith(".self"):
            owner = owner.removesuffix(".self")
            name = f"self.{name}"
        assert f"{name}=" in self.names[owner].split(), f"declare the patch of {path}"
        return self._find(owner, name), name.removeprefix("self.")

    def _find(self, owner: str, name: str) -> Any:
        """Imports and returns `owner`, which must have `name`."""
        if (found := self._look_up(owner, name)) is not None:
            return found
        version = getattr(sys.modules.get(self.package), "__version__", "as installed")
        raise self.missing(
            f"{self.package} {version}, whose "
            f"{owner.replace(':', '.')} has no {name}; use {self.package} {self.versions}"
        )

    @staticmethod
    def _look_up(owner: str, name: str) -> Any:
        """Like `_find`, but returns None if the owner or the name is missing."""
        module, _, path = owner.partition(":")
        try:
            parts = filter(None, path.split("."))
            found = functools.reduce(getattr, parts, importlib.import_module(module))
            return found if _has(found, name) else None
        except (ImportError, AttributeError):
            return None


def optional_groups(table: object) -> list[Dependency]:
    """Returns the groups of a module of declarations whose missing names only cost a warning."""
    return [each for each in vars(table).values() if isinstance(each, Dependency) and each.without]


def losses(groups: Iterable[Dependency]) -> Iterator[str]:
    """Yields one warning for each group of which the script's libraries lack a name."""
    for group in groups:
        if name := group.first_missing():
            yield (
                f"this release of {group.package} has no {name}, so {group.without}. "
                f"Tesón knows {group.package} {group.versions}"
            )


def _version(library: object) -> str:
    return str(getattr(library, "__version__", "9999"))


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def _exists(module: str) -> bool:
    """Whether a module of an imported package exists. `find_spec` would import its parents."""
    if module in sys.modules:
        return True
    package, *parents, name = module.split(".")
    folders = [Path(root, *parents) for root in getattr(sys.modules[package], "__path__", ())]
    return any((each / name).is_dir() or any(each.glob(f"{name}.*")) for each in folders)


def _code_in(member: object) -> Iterator[CodeType]:
    """Yields the code of a member of a class, and that of the functions nested in the member."""
    if isinstance(member, CodeType):
        yield member
        for constant in member.co_consts:
            yield from _code_in(constant)
    elif isinstance(member, property):
        yield from _code_in(member.fget)
        yield from _code_in(member.fset)
    elif isinstance(member, classmethod):
        yield from _code_in(member.__func__)
    elif inspect.isfunction(member):
        yield from _code_in(inspect.unwrap(member).__code__)


def _has(owner: Any, name: str) -> bool:
    """Whether `owner` has a declared name. A missing attribute raises AttributeError."""
    if name.startswith("self."):  # Some method of the class must use it.
        members = (each for cls in owner.__mro__ for each in vars(cls).values())
        codes = (code for each in members for code in _code_in(each))
        attribute = name.removeprefix("self.")
        return any(attribute in (*code.co_names, *code.co_consts) for code in codes)
    name, _, parameter = name.rstrip(")").partition("(")
    found = getattr(owner, name)
    return not parameter or parameter in inspect.signature(found).parameters
