"""Records the script's variables that the training has changed, and gives them to a restart.

The rule: at the resumed step, each such variable has the value that it had there before the
failure, or the run stops. Only what describes the process instead of the run stays as it is: the
reading of a clock, the flag of a signal handler or of a thread, and a count that the script
combines with the point of its resume, as in `first + done`.
"""

from __future__ import annotations

import contextlib
import inspect
import weakref
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from teson.torchrun.restart import loops, values
from teson.torchrun.restart.values import Packer, Value
from teson.torchrun.restart.variables import MISSING, Path, Variables


class Change(NamedTuple):
    value: Value
    holder: str  # the name of its class
    clock: str
    is_same_object: bool  # The script has changed it in place.


@dataclass
class Moment:
    """The variables at one place of a rank."""

    first: dict[Path, int | None]  # each variable's stamp before the training
    changes: dict[Path, Change]


@dataclass
class Outcome:
    restored: list[Path] = field(default_factory=list)
    lost: list[Path] = field(default_factory=list)  # These differ, and cannot be restored.
    setups: list[Path] = field(default_factory=list)  # flags that may stand for a lost setup


class Changes:
    """Knows the variables as this process has first seen them."""

    def __init__(self) -> None:
        self._holders: dict[Path, type] = {}
        self._ignored: set[Path] = set()  # batches, activations and the like
        self._first: dict[Path, int | None] = {}
        self._objects = weakref.WeakValueDictionary[Path, Any]()
        self._changed: set[Path] = set()  # also if a variable is back at its first value
        self._files: set[str] = set()
        self._places: set[str] = set()

    def look(self, place: str = "") -> None:
        """Notes the variables of a new place. Without a place, only the first call counts."""
        if place not in self._places:
            self._places |= {place, ""}
            self._note_new()

    def _note_new(self) -> None:
        import torch
        from torch.utils.data import Dataset

        now = Variables()
        self._ignore_temporaries(now)
        holders = now.find_holders(self._ignored)
        new = {x: y for x, y in holders.items() if x not in self._first and x not in self._holders}
        self._holders |= new
        self._files |= {frame.f_code.co_filename for frame in now.frames}
        of_modules = {"training", *vars(torch.nn.Identity())}
        for path, cls in new.items():
            if issubclass(cls, torch.nn.Module):
                self._ignored.update((*path, name) for name in of_modules)
            with contextlib.suppress(TypeError, OSError):  # The class is built in.
                self._files.add(inspect.getfile(cls))
        found = self._find(now, is_new=True)
        sets = [x for x in (*map(now.get, new), *found.values()) if issubclass(type(x), Dataset)]
        data = {id(x) for each in sets for x in (*vars(each).values(), *_tensors_of(each))}
        packer = self._packer(now, found)
        for path, value in found.items():
            if id(value) in data and not values.is_scalar(value):  # The steps' inputs are compared.
                self._ignored.add(path)
            elif path not in self._first and (len(path) == 2 or path[:-1] in new):
                self._first[path] = _stamp(packer, value, path)
                with contextlib.suppress(TypeError):
                    self._objects[path] = value

    def ignore_first_flags(self) -> None:
        """A flag that the first step has set guards a setup, which each process has to do."""
        now = Variables()
        flags = {path: value for path, value in self._find(now).items() if type(value) is bool}
        packer = self._packer(now, {})
        for path in flags.keys() - self._changed:
            if _stamp(packer, flags[path], path) != self._first.get(path):
                if loops.is_never_loaded(path[-1], self._files):
                    self._ignored.add(path)

    def read(self) -> Moment:
        now = Variables()
        found = self._find(now)
        packer = self._packer(now, found)
        assigned, called = loops.set_elsewhere()
        changes = {}
        for path, value in found.items():
            is_flag = value is True and not called.isdisjoint(path)
            if is_flag or path[-1] in called or (path[-1] in assigned and values.is_scalar(value)):
                continue
            if path in self._changed or _stamp(packer, value, path) != self._first.get(path):
                self._changed.add(path)
                if packed := packer.pack(value, path):
                    holder = type(now.get(path[:-1])).__qualname__
                    is_same = path in self._objects and self._objects[path] is value
                    changes[path] = Change(packed, holder, values.clock_of(value), is_same)
        return Moment(dict(self._first), changes)

    def restore(self, moment: Moment, only_untouched: bool, is_of_save: bool = False) -> Outcome:
        """Gives the variables the values of `moment`, which was read at the present place.

        `only_untouched` spares those that the script has itself changed or loaded. A moment that
        `is_of_save` was read before the script's way from the top of its loop to this place.
        """
        now = Variables()
        packer = self._packer(now, self._find(now))
        due = {}
        for path, change in moment.changes.items():
            value = now.get(path)
            is_clock = change.clock and change.clock == values.clock_of(value)
            if type(now.get(path[:-1])).__qualname__ == change.holder and not is_clock:
                self._changed.add(path)
                present = packer.pack(value, path)
                if not present or present.digest != change.value.digest:
                    due[path] = change
        outcome = Outcome()
        running = loops.running_loops(now.frames)
        way = self._way(now, running, due) if is_of_save else loops.Way(set(), set(), set())
        outcome.lost = [] if only_untouched else self._lost_counts(now, running, moment, due)
        for path in self._of_process(now, running, moment, due):
            del due[path]

        def find(path: Path) -> object:
            """Restores a variable, and first those to which it refers."""
            change = due.pop(path, None)
            present = now.get(path)
            is_reset = any(x in ("", *path) and name in path for x, name in way.reset)
            if change is None or is_reset:
                return present
            first = moment.first.get(path)
            is_untouched = present is MISSING or _stamp(packer, present, path) == first
            if only_untouched and not (is_untouched or path[-1] in way.added_to):
                return present
            if change.value.data is None and path not in moment.first and present is not MISSING:
                return present  # The script has added it for its save, and now for its load.
            if change.value.data is None or (is_untouched and path[-1] in way.read):
                outcome.lost.append(path)
                return present
            saved = values.unpack(change.value, find)
            if saved is True and loops.marks_setup(path[-1], self._files):
                outcome.setups.append(path)
                return present
            if path[-1] in way.added_to:
                if self._has_loaded(path, present, saved):
                    return present
                saved = saved + present
            if packer.names.get(id(present), path) == path:  # It is no other variable's value.
                saved = values.fill(present, saved, change.is_same_object)
            now.assign(path, saved)
            outcome.restored.append(path)
            return now.get(path)

        for path in list(due):
            try:
                find(path)
            except Exception:  # A class has been edited, or an object cannot be rebuilt.
                outcome.lost.append(path)
        return outcome

    def _has_loaded(self, path: Path, present: Any, saved: Any) -> bool:
        """Whether a variable that the restart has added to already contains the `saved` value."""
        if isinstance(present, (*values.CONTAINERS, str)):
            return len(present) >= len(saved)
        is_number = len(path) == 2 and type(present) in (int, float)
        if is_number and loops.is_never_loaded(path[-1], self._files):
            return False
        return bool(abs(present) >= abs(saved))

    def has_own_batch(self, moment: Moment) -> bool:
        """Whether this process has begun with a value of its own, such as a prefetched batch."""
        now = Variables()
        return any(
            self._first[path] not in (moment.first.get(path), change.value.digest)
            for path, change in moment.changes.items()
            if path in self._first and not values.is_scalar(now.get(path))
        )

    def _find(self, now: Variables, is_new: bool = False) -> dict[Path, Any]:
        """Of a function's variables that began within the training, only the scalars count."""
        found = {}
        for path, cls in self._holders.items():
            if type(holder := now.get(path)) is not cls:
                if holder is not MISSING and len(path) > 1:
                    found[path] = holder
                continue
            for key, value in now.members(path).items():
                is_known = is_new or len(path) > 1 or (*path, key) in self._first
                if (*path, key) not in self._holders and (is_known or values.is_scalar(value)):
                    found[*path, key] = value
        for path in self._first.keys() - found.keys():
            if len(path) > 2 and isinstance(now.get(path[:-1]), dict):
                found[path] = MISSING
        return {path: value for path, value in found.items() if path not in self._ignored}

    def _packer(self, now: Variables, found: dict[Path, Any]) -> Packer:
        named = [x for x, value in found.items() if issubclass(type(value), values.CONTAINERS)]
        paths = [x for x, cls in self._holders.items() if type(now.get(x)) is cls] + named
        return Packer({id(now.get(path)): path for path in reversed(paths)})

    def _ignore_temporaries(self, now: Variables) -> None:
        """A restart has its own batch, and its own locals in the functions that a step calls."""
        running = loops.running_loops(now.frames)
        paths = [(now.frames[each.frame], name) for each in running for name in each.targets()]
        if running and loops.makes_steps(inner := running[-1]):
            paths += ((now.frames[inner.frame], name) for name in loops.temporaries(inner))
            frames = list(now.frames)
            called = frames[frames.index(inner.frame) + 1 :]
            roots = [now.frames[each] for each in called if each.f_code.co_name != "<module>"]
            self._ignored.update((root,) for root in roots)
        self._ignored.update(path for path in paths if not values.is_scalar(now.get(path)))

    def _offsets(self, now: Variables, moment: Moment) -> list[Path]:
        """Returns the variables that the training leaves alone, but that the restart has set."""
        constants = (x for x in moment.first.keys() - moment.changes.keys() if x in self._first)
        others = (x for x in constants if self._first[x] != moment.first[x])
        return [x for x in others if not values.clock_of(now.get(x))]

    def _of_process(
        self, now: Variables, running: list[loops.Loop], moment: Moment, due: dict[Path, Change]
    ) -> set[Path]:
        offsets = {path[-1] for path in self._offsets(now, moment)}
        names = loops.combined_with(offsets, map(loops.tree_of, self._files), are_counts=False)
        found = set()
        for loop in running:
            counts = {(now.frames[loop.frame], name) for name in loop.targets()} & due.keys()
            behind = {x[-1] for x in counts if _is_behind(now.get(x), due[x])}
            names |= loops.combined_with(behind, [loop.node], are_counts=True)
            found |= counts
        return found | {path for path in due if path[-1] in names}

    def _lost_counts(
        self, now: Variables, running: list[loops.Loop], moment: Moment, due: dict[Path, Change]
    ) -> list[Path]:
        """Returns the counts of the loops that have begun anew, with their whole range to go."""
        known = {path[-1] for path in self._first if type(now.get(path)) is int}
        same = known - {path[-1] for path in (*self._offsets(now, moment), *due)}
        whole = (x for x in running if (limits := x.limits()) is not None and limits <= same)
        counts = ((now.frames[loop.frame], name) for loop in whole for name in loop.targets())
        return [path for path in counts if path in due and _is_behind(now.get(path), due[path])]

    def _way(self, now: Variables, running: list[loops.Loop], due: dict[Path, Change]) -> loops.Way:
        """The way begins with the outermost loop that may have advanced since the save."""
        for loop in running:
            counts = [(now.frames[loop.frame], name) for name in loop.targets()]
            counts = [each for each in counts if each in self._first]
            is_near = loop.frame.f_globals is running[-1].frame.f_globals
            if loop is running[-1] or due.keys() & counts or (is_near and not counts):
                frames = list(now.frames)
                return loops.way_from(loop, frames[frames.index(loop.frame) :])
        return loops.Way(set(), set(), set())


def _stamp(packer: Packer, value: object, path: Path) -> int | None:
    packed = packer.pack(value, path, is_stamp=True)
    return packed and packed.digest


def _is_behind(count: object, change: Change) -> bool:
    earlier = values.unpack(change.value, id) if type(count) is int else None
    return type(count) is int and type(earlier) is int and count < earlier


def _tensors_of(dataset: Any) -> Any:
    return dataset.tensors if type(dataset).__name__ == "TensorDataset" else ()
