"""Redirects libraries' rank queries and barriers, such as `is_main_process`, to Tesón's."""

from __future__ import annotations

import inspect
import sys
from functools import partial
from typing import Any

from teson.common.own_code import is_user_file
from teson.launch import Unsupported
from teson.launch.compat import COLLECTIVES, DISTRIBUTED, Dependency, Original
from teson.launch.main_process import files, turns
from teson.launch.main_process.guards import IsMain, Rank, RankText, StoredFlag, plain
from teson.launch.runtime.call_site import caller, is_adapted, location, source_line

from . import trackers

# A function that uses only these names does nothing but look up the rank.
_RANK_HELPER = set(
    "torch dist distributed is_available is_initialized get_rank os environ get getenv int "
    "__import__ modules read".split()
)


class _Guard:
    """A descriptor that replaces a library's member, such as `is_main_process`.

    The script reads an IsMain or a Rank. The library itself still sees the plain value."""

    def __init__(self, name: str, original: object) -> None:
        self._name = name
        self._original = original

    def __set__(self, owner: object, value: object) -> None:
        vars(owner)[self._name] = value.real if isinstance(value, Rank) else value

    def __get__(self, owner: object, cls: type | None = None) -> object:
        if owner is None:
            return self._original
        value = vars(owner).get(self._name, self._original)
        if value is self._original and hasattr(value, "__get__"):
            value = value.__get__(owner)
        if is_adapted(sys._getframe(1)):
            return value
        per_host = "local" in self._name
        if inspect.ismethod(value):
            return lambda: IsMain(True, per_host)
        if type(value) is int:
            return Rank(value, per_host)
        return IsMain(True, per_host) if type(value) is bool else value


def adapt(library: Dependency, owner: str) -> None:
    """Patches the members that compat.RANKS lists for a class."""
    for name in library.members(owner):
        path = f"{owner}.{name}"
        if name.endswith("_first"):
            # TrainingArguments.main_process_first has local=True by default.
            per_host = name.startswith("local") or "args" in owner
            library.replace(path, _going_first(per_host))
        elif name == "wait_for_everyone":
            library.replace(path, lambda _: None if is_adapted(caller()) else turns.barrier())
        elif name.startswith("on_"):
            library.wrap(path)(_on_main)
        else:
            library.replace(path, _Guard(name.removeprefix("self."), library.original(path)))


def _going_first(per_host: bool) -> object:
    """Returns a replacement for the method `main_process_first`."""
    return lambda _, local=per_host, desc="": turns.going_first(local)


def _on_main(decorate: Original, state: object, function: Any = None) -> object:
    """Replaces accelerate's decorator `on_main_process`."""
    if trackers.is_opening_everywhere:
        return function
    return lambda *arguments, **keywords: turns.on_main(function, *arguments, **keywords)


def adapt_yaml() -> None:
    """Lets PyYAML write IsMain, Rank and RankText as the plain values that they stand for."""
    module = sys.modules["yaml.representer"]
    for representer in (module.SafeRepresenter, module.Representer):
        for cls in (IsMain, StoredFlag, Rank, RankText):
            representer.add_representer(cls, lambda self, each: self.represent_data(plain(each)))


def adapt_distributed() -> None:
    """Patches torch.distributed to imitate the process group that a Trainer has under torchrun."""

    def stand_in(
        name: str, original: Original, /, *arguments: object, **keywords: object
    ) -> object:
        frame = caller()
        if is_adapted(frame):
            return original(*arguments, **keywords)
        if name in COLLECTIVES:
            raise Unsupported(
                f"{location(frame)} calls torch.distributed.{name}(), but under `teson launch` "
                "each worker computes as a single process does; leave that call out"
            )
        if name == "is_initialized":
            # `is_initialized()` is true only where the script goes on to ask for its rank.
            # Elsewhere, the script should take its path for a single process.
            used = frame.f_code.co_names
            names = {each for each in used if not inspect.ismodule(frame.f_globals.get(each))}
            asks_rank = "get_rank" in (names if names <= _RANK_HELPER else source_line(frame))
            if not asks_rank and is_user_file(frame.f_code.co_filename):
                files.expect_unguarded_writes(location(frame))
            return asks_rank
        if name == "barrier":
            turns.barrier()
        return {"get_rank": Rank(0), "get_world_size": 1}.get(name)

    for name in DISTRIBUTED.members("torch.distributed"):
        DISTRIBUTED.wrap(f"torch.distributed:{name}")(partial(stand_in, name))
