"""Names the caller's functions and objects, so that workers can import them.

No code travels to a worker. It imports the file, as the `spawn` method of multiprocessing does.
"""

from __future__ import annotations

import ast
import functools
import inspect
import os
import sys
import sysconfig
import types
from collections.abc import Iterator
from typing import Any

from teson.training.script import Script


def name_of(thing: object, argument: str) -> str:
    """Returns "FILE.py:NAME" or "PACKAGE.MODULE:NAME". `argument` is for the error messages."""
    if isinstance(thing, str):
        return thing
    if isinstance(thing, functools.partial):
        return name_of(thing.func, argument) + _bound_arguments(thing, argument)
    problem = None
    for module, name in _bindings(thing):
        try:
            return _importable_name(module, name, thing)
        except ValueError as error:
            problem = problem or error
    raise ValueError(f"{argument}: {problem or _why_nameless(thing)}")


def import_path() -> str:
    """Returns the PYTHONPATH with which a worker finds what this process finds."""
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    folders = [each for each in sys.path if each and (each in given or not _is_installed(each))]
    return os.pathsep.join(map(os.path.abspath, folders))


def refuse_recursion() -> None:
    """Raises if this call comes from a file that a worker is importing."""
    if any(
        frame.f_globals.get("__name__") == "teson.training.models.user_code" for frame in _frames()
    ):
        raise RuntimeError(
            "workers import this file, which then calls teson.train again; put the call under "
            '`if __name__ == "__main__":`'
        )


def _bindings(thing: object) -> Iterator[tuple[types.ModuleType, str]]:
    """Yields the module-level names of `thing`, the one of its definition first."""
    home = sys.modules.get(getattr(thing, "__module__", None) or "")
    path = getattr(thing, "__qualname__", None)
    defined = []
    if home is not None and isinstance(path, str):
        found: object = home
        for part in path.split("."):
            found = getattr(found, part, None)
        if found is thing or (inspect.ismethod(thing) and found == thing):
            defined.append((home, path))
    # A package beside the script can be imported only through the script, on other hosts.
    in_local_package = home is not None and home.__package__ and not _is_installed(_file_of(home))
    if not in_local_package:
        yield from defined
    callers = [sys.modules.get(frame.f_globals.get("__name__", "")) for frame in _frames()]
    others = [each for each in list(sys.modules.values()) if _is_local(each)]
    for module in dict.fromkeys([sys.modules["__main__"], home, *callers, *others]):
        if module is home:
            yield from defined
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if module is not None and value is thing:
                yield module, name


def _importable_name(module: types.ModuleType, name: str, thing: object) -> str:
    file = _file_of(module)
    if module.__name__ == "__main__":
        if not os.path.isfile(file):
            raise ValueError(
                f"workers cannot import {name} from a notebook or an interactive session; put it "
                "into a .py file (%%writefile), and import it from there"
            )
        script = Script(file)
        script.check_name(name.partition(".")[0], thing)
        for frame in _frames():
            if frame.f_globals is vars(module) and frame.f_code.co_name == "<module>":
                script.check_call(frame.f_lineno)
    if module.__spec__ and (module.__package__ or not _is_local(module)):
        return f"{module.__spec__.name}:{name}"
    stem, suffix = os.path.splitext(os.path.basename(file))
    if suffix != ".py" or "." in stem:
        raise ValueError(
            f"workers cannot import '{file}'; rename it, so that its only dot is the one of .py"
        )
    namesake = sys.modules.get(stem)
    if namesake is not None and _file_of(namesake) != file:
        raise ValueError(f"'{file}' has the name of another module, {stem}; rename the file")
    return f"{file}:{name}"


def _bound_arguments(partial: functools.partial[Any], argument: str) -> str:
    def literal(value: object) -> str:
        value = os.fspath(value) if isinstance(value, os.PathLike) else value
        try:
            if ast.literal_eval(repr(value)) == value:
                return repr(value)
        except (ValueError, SyntaxError):
            pass
        raise ValueError(
            f"{argument}: functools.partial can pass numbers, strings, lists and dicts to workers, "
            f"but no {type(value).__name__}; build that inside a module-level function"
        )

    parts = [literal(value) for value in partial.args]
    parts += [f"{key}={literal(value)}" for key, value in sorted(partial.keywords.items())]
    return f"({', '.join(parts)})"


def _why_nameless(thing: object) -> str:
    if inspect.isroutine(thing) or inspect.isclass(thing):
        return (
            f"workers cannot import {thing.__qualname__}, since it has no module-level name; "
            "define it at the top level of a file, and bind arguments with functools.partial"
        )
    return (
        f"workers cannot import this {type(thing).__name__}, since it has no module-level name; "
        'assign it to a variable at the top level, outside `if __name__ == "__main__":`'
    )


def _frames() -> Iterator[types.FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _file_of(module: object) -> str:
    file = getattr(module, "__dict__", {}).get("__file__")
    return os.path.abspath(file) if isinstance(file, str) else ""


def _is_local(module: object) -> bool:
    file = _file_of(module)
    return bool(file) and not _is_installed(file)


def _is_installed(path: str) -> bool:
    parts = path.split(os.sep)
    standard = (sysconfig.get_path("stdlib"), os.path.join(sys.base_prefix, "lib", "python"))
    return "site-packages" in parts or "dist-packages" in parts or path.startswith(standard)
