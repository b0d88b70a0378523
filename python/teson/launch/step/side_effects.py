"""Applies the side effects of a round's items, such as `self.tokens += n`, on every worker.

An item is usually a microbatch (see rounds.py). A single worker lets each item see the changes of
the earlier items, as plain Python does. Several workers compute items apart, which is exact if the
items only add or assign to meters (independence/meters.py). Any other change is undone and
reported, and the whole round is then computed in order (in_order.py).

An item that follows all earlier items, such as that of `job.once`, sends the changes so far with
its result. It undoes them too, since an audit may compute any item again.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator
from types import CodeType, FunctionType, MethodType
from typing import Any

import torch

from teson.common.own_code import is_user_file
from teson.launch import Refusal, compat
from teson.launch.calls import Failure
from teson.launch.files.open_logs import without_logs
from teson.launch.state.census import (
    Census,
    Place,
    Values,
    assign_all,
    differences_in,
    listed,
    recorded_at,
)
from teson.launch.state.holders import (
    MISSING,
    ORDER,
    WHOLE,
    Appended,
    Array,
    Change,
    Cursor,
    Holder,
    Path,
    Table,
    can_undo,
    is_declared,
)
from teson.launch.state.isolation import Backup, Changes
from teson.launch.state.merging import add_up
from teson.launch.state.packing import NotData, Packed, Packer, TooLarge, Unpacker
from teson.launch.state.registry import StateRegistry
from teson.launch.state.stamps import backward_hooks
from teson.launch.state.values import change_marker, is_data, leaves_of
from teson.launch.state.variables import is_user_object

from .independence.absent import AbsentValues, variable_of
from .independence.meters import Known, Meters
from .independence.replay import packed
from .independence.stand_ins import Recording
from .independence.threads import ThreadReach, note_threads, thread_clocks
from .rounds import RoundKind, Workers, is_power_of_two

_ITEM_BYTES_MAX = 1 << 20  # Anything larger is probably an activation.
_ONCE_BYTES_MAX = 64 << 20
_TOO_LARGE = ("too large",)  # This marker replaces a value that is too large to send.
_UNSHARED = "unshared"  # In an item's report: the names of changes that need the order.
DOUBTS = "doubts"  # In an item's report: the item needs the order, and has read these meters.
_ABSENT = "absent"  # In the report of `job.once`: the variables that only the leader has changed.

Effect = tuple[Path, Hashable, Packed]  # a holder's path, the changed key, and the new value


class Findings:
    """What a worker has learnt of the script's side effects."""

    def __init__(self) -> None:
        self.meters: dict[str, Known] = {}  # by call
        self.sums: list[Path] = []  # the summed variables in an earlier release's logged rounds
        self.rounds = collections.Counter[str]()  # the number of rounds so far, by call
        self.set_up = set[str]()  # the names of variables whose changes have stayed on this worker
        self.threads: dict[CodeType, dict[str, int]] = {}  # See `note_threads`.
        self.changes_inputs = False


@dataclasses.dataclass
class SideEffects:
    """Collects and merges the side effects of one round. `call` names the script's call.

    `item` surrounds each item that runs here, in any order and any number of times. After the
    round, every worker calls `review`. If that returns False, it computes all items within
    `in_order`, and calls `review` again. `finish` comes last. The script's own code must not run in
    between, since its changes would be taken for an item's."""

    census: Census
    registry: StateRegistry
    workers: Workers
    findings: Findings
    absent: AbsentValues
    kind: RoundKind
    call: str
    items: list[Any]

    def __post_init__(self) -> None:
        self.count = len(self.items)
        self._is_alone = self.workers.count == 1
        self._is_thorough: bool | None = None  # until the census is up to date
        self._next = 0  # the item that may continue from `_latest`
        self._latest: Values = {}
        self._final: Values | None = None  # the values after all items, if all ran here in order
        self._merged: Values = {}  # what `review` has found for `finish` to assign
        known = self.findings.meters.setdefault(self.call, {})
        self._meters = Meters(self.census, known, self._is_exposed)
        self._recording = Recording()  # of the latest item
        self._has_failed = False  # whether `review` has found that the items need their order
        self._is_doubted = False  # whether the reports alone have shown that, and so to all workers
        self._clocks: list[object] = []  # `thread_clocks` before each comparison of the census
        self._inputs: dict[int, Backup] = {}  # the original inputs that items changed in place
        self._activations: set[Place] = set()  # where a single worker has put large values

    @contextlib.contextmanager
    def item(self, number: int) -> Iterator[Changes]:
        """Surrounds an item, and yields its report for `finish`, which is filled at the end."""
        report: Changes = {}
        if not self.workers.may_restart:  # Under plain `python`, the effects just happen.
            yield report
            return
        note_threads(self.findings.threads)
        if self._is_thorough is None:
            self.findings.rounds[self.call] += 1
            self._is_thorough = is_power_of_two(self.findings.rounds[self.call])
            self._clocks.append(self.findings.threads and thread_clocks())
            self.census.update(self._is_thorough)
        is_apart = not self._is_alone and self.count > 1
        is_in_order = not is_apart and number in (0, self._next)
        inherits = bool(number and is_in_order and self._latest)
        if self.census.unrecorded:
            self.census.release_values()
        if inherits:
            assign_all(self._latest)
        self._latest = {}  # What the item replaces is freed at once.
        self._recording = Recording()
        meters = self._meters.standing_in(self._recording, number)
        with self._with_original_input(number), self.absent.refusing():
            with meters if is_apart else contextlib.nullcontext():
                yield report

        self._clocks.append(self.findings.threads and thread_clocks())
        changed = self.census.changed(self._is_thorough)
        if is_apart:
            changed = self._report_operations(changed, report)
        effects = self._take_back(changed, report)
        self._next = number + 1 if is_in_order else 0
        if self._next == self.count:
            self._final = self._latest
        if not (is_in_order or all(_is_trl_sum(*each) for each in self._latest)):
            report.setdefault(DOUBTS, [])
        elif self._latest or inherits:
            report["effects"] = effects
        if lasting := self._meters.lasting_among(self._latest):
            report[_UNSHARED] = listed(_names(lasting))
        if report.keys() - {"failure"}:  # witness.py looks for this key.
            report["is_cumulative"] = is_in_order and "effects" in report

    def _report_operations(self, changed: list[Holder], report: Changes) -> list[Holder]:
        """Reports what an item has done to the meters. Returns what is still `changed`."""
        recording = self._recording
        packer = Packer(self.census, _ITEM_BYTES_MAX)
        operations = []
        for each in () if recording.reads else recording.operations:
            try:
                operations.append(packed(each, packer))
            except (NotData, TooLarge, RecursionError):
                recording.reads.add(each.meter)
        found = {"meters": list(self._meters.watched), "operations": operations}
        report.update((name, each) for name, each in found.items() if each)
        if not recording.reads:
            return changed
        # The changes may hold stand-ins, and will be discarded.
        report[DOUBTS] = list(recording.reads)
        places = (each for each in differences_in(changed) if can_undo(each[0]))
        assign_all(recorded_at(each for each in places if not self._may_be_threads(*each)))
        return self.census.changed(bool(self._is_thorough))

    @contextlib.contextmanager
    def in_order(self, is_repeat: bool) -> Iterator[None]:
        """Surrounds all items of the round, which every worker computes as a single one would."""
        self._is_alone = True
        if is_repeat:
            with self.workers.repeating(), self._without_logs():
                yield
            if self._has_failed and self._final is not None:
                changes = {x: new for x, new in self._final.items() if not _is_trl_sum(*x)}
                self._meters.learn(changes, self.count)
            return
        with self.workers.computing_all() as writes:
            with contextlib.nullcontext() if writes else self._without_logs():
                yield

    def take_input(self, number: int, batch: object) -> None:
        """Takes a batch that was loaded between items. Loading's changes are no item's effects."""
        self.items[number] = batch
        if self._is_thorough is not None:
            self._clocks.append(self.findings.threads and thread_clocks())
            self.census.update(self._is_thorough)
            vars(self._meters).pop("watched", None)

    def drop_input(self, number: int) -> None:
        """Frees an item's batch, which will be loaded again if the item is repeated."""
        self.items[number] = None
        self._inputs.pop(number, None)

    @contextlib.contextmanager
    def _with_original_input(self, number: int) -> Iterator[None]:
        """An item that changes its input in place gets the original when it runs again."""
        if number in self._inputs:
            self._inputs[number].restore()
        if not (self._is_thorough or self.findings.changes_inputs):
            yield
            return
        backup = Backup(self.items[number])
        before = change_marker(self.items[number], held=[])  # The backup holds its tensors.
        yield
        if change_marker(self.items[number], held=[]) != before:
            self.findings.changes_inputs = True
            self._inputs[number] = backup

    def _without_logs(self) -> contextlib.AbstractContextManager[None]:
        holders = (x for x in self.census.holders.values() if not self._is_in_reach(x, WHOLE))
        return without_logs((each.value for each in holders), bool(self.findings.threads))

    @functools.cached_property
    def _reach(self) -> ThreadReach:
        return ThreadReach(self.census, self.findings.threads)

    def _may_be_threads(self, holder: Holder, key: Hashable) -> bool:
        """Whether another thread may be changing a place. Kept state is the same on all workers."""
        return self._is_in_reach(holder, key) and self._reach.may_change(holder, key)

    def _is_exposed(self, holder: Holder, key: Hashable) -> bool:
        return bool(self.findings.threads) and self._reach.can_read(holder, key)

    def _is_in_reach(self, holder: Holder, key: Hashable) -> bool:
        if not (self.findings.threads and self._reach.has(holder, key)):
            return False
        return holder.path()[0] not in self.registry.objects

    @contextlib.contextmanager
    def calling(self, report: Changes) -> Iterator[None]:
        """Surrounds the script's function, and ignores an error that a stand-in has caused.

        In a call of a replicated actor, the error goes into the `report`, for `finish` to raise."""
        try:
            yield
        except Exception as error:
            self._recording.blame(error)
            if self._recording.reads and not isinstance(error, Refusal):
                return
            if not (self.workers.call and self.workers.call.is_answer(error)):
                raise
            self.workers.examine(error)
            report["failure"] = Failure.of(error)

    def _take_back(self, changed: list[Holder], report: Changes) -> list[Effect]:
        """Undoes an item's changes and returns them, except for those that must stay."""
        values: Values = {}
        for holder in changed:
            appended = holder.appended()
            values |= {(holder, WHOLE): appended} if appended else differences_in([holder])
        bytes_max = _ONCE_BYTES_MAX if self.kind == RoundKind.once else _ITEM_BYTES_MAX
        packer = Packer(self.census, bytes_max)
        for place, value in values.items():
            packer.add(place, value)
            if place in packer.too_large and self._is_alone and isinstance(place[0], Table):
                self._activations.add(place)

        staying = self._staying(values, packer.objects)
        staying += (
            each for each in values if each[0].scope() in packer.private and not _is_trl_sum(*each)
        )
        setups = []
        for place in staying:
            is_harmless = packer.objects.get(place) and type(place[0]) is not Cursor
            if is_harmless or self._is_setup(*place, values[place], bool(packer.objects)):
                setups.append(place)
        # A dict's key order is not sent. It is restored after the entries.
        tables = (each for each in changed if type(each) is Table and each.is_reordered())
        orders: Values = {(each, ORDER): list(each.read()) for each in tables}
        if self.workers.count > 1:
            unshared = [place for place in staying if place not in setups]
            large = [each for each in values if each in packer.too_large and each not in staying]
            if self.kind == RoundKind.once:
                # Each worker fetches its own token, and opens its own file with its flag.
                own = [each for each in unshared if each[0].scope() not in packer.private]
                if setups:
                    own = [each for each in own if type(values[each]) not in (bool, str)]
                self._report_absent(own + list(orders), large, report)
            elif self._report_unshared(unshared, large + list(orders), report):
                # A flag and what it stands for are made again together.
                setups = [place for place in setups if not can_undo(place[0])]
                staying = setups + [place for place in staying if self._may_be_threads(*place)]

        self._latest = {place: new for place, new in values.items() if place not in staying}
        effects = [
            (holder.path(), key, packer.packed.get((holder, key), _TOO_LARGE))
            for holder, key in self._latest
        ]
        if self._is_alone or _UNSHARED in report:
            self._latest |= orders
        grown = [place for place, new in self._latest.items() if type(new) is Appended]
        assign_all(recorded_at(self._latest) | dict.fromkeys(grown, Appended([])))
        lists = {holder for holder, _ in grown}
        self.census.accept([each for each in changed if each not in lists], bool(self._is_thorough))
        for holder in lists:
            self.census.note_undone(holder)
        for holder, key in setups:
            holder.changes[key] = Change.UNUSED
        return effects

    def _report_absent(self, staying: list[Place], large: list[Place], report: Changes) -> None:
        if large:
            raise Refusal(
                f"code on the leader changes {listed(_names(large))} by more than the other "
                "workers can get. Make that change in code that all workers run, such as a "
                "callback's on_step_end, or write the data to a file"
            )
        if paths := [variable_of(*each) for each in staying if not self._may_be_threads(*each)]:
            report[_ABSENT] = paths

    def _report_unshared(self, staying: list[Place], unsent: list[Place], report: Changes) -> bool:
        """Asks for the round to be computed in order if an item's changes cannot be sent.

        Returns whether the `staying` places must be undone for that. Raises Refusal if there is no
        exact way."""
        of_threads = [place for place in staying if self._may_be_threads(*place)]
        if of_threads and not self._is_alone and self._clocks[-2:-1] == [thread_clocks()]:
            self.workers.stop_unless_accepted(
                f"a microbatch changes {listed(_names(of_threads))}, which a thread of the script "
                "may change too, so the workers cannot share it. Pass it to job.keep(), change it "
                "between steps, or give --in-order"
            )
        staying = [place for place in staying if place not in of_threads]
        if names := _names(staying + unsent):
            report[_UNSHARED] = listed(names)
        if self._is_alone:
            return False
        if lasting := [place for place in staying if not can_undo(place[0])]:
            verb = "advances" if type(lasting[0][0]) is Cursor else "writes to"
            raise Refusal(
                f"a microbatch {verb} {listed(_names(lasting))}, which can be neither undone nor "
                "shared with the other workers. Do that between steps, or give --in-order, with "
                "which every worker computes all microbatches"
            )
        # The census cannot remove a new backward hook, so a flag that may stand for it must stay.
        return bool(staying) and not backward_hooks(self.registry)

    def _staying(self, values: Values, objects: dict[Place, bool]) -> list[Place]:
        """Returns the places whose changes stay on this worker instead of being undone and sent.

        Such a change cannot be undone, or belongs with one that cannot, as a flag with a hook."""
        with_objects = {holder for holder, key in objects if not self._may_be_threads(holder, key)}
        has_new_objects = any(type(holder) is not Cursor for holder in with_objects)
        flags = {place for place, value in values.items() if type(value) in (bool, str)}
        with_data = {holder.owner() for holder, _ in values.keys() - flags}
        # Other workers cannot repeat the leader's code, so they need its flags.
        sends_flags = self.kind == RoundKind.once and not (flags and backward_hooks(self.registry))

        def stays(holder: Holder, key: Hashable) -> bool:
            if (holder, key) in self.census.unrecorded:
                return True
            # A trainer's counters have nothing to do with a loss that it makes on first use.
            if (holder, key) in objects or (holder in with_objects and holder.key != "trainer"):
                return True
            if type(holder) is Array and not holder.recorded:
                return self.count > 1
            if self._may_be_threads(holder, key):
                return True
            # A flag may say that this process has set something up, such as a hook.
            is_latch = holder.is_namespace or isinstance(holder.value, torch.nn.Module)
            is_lone = is_latch and holder not in with_data and not sends_flags
            return (holder, key) in flags and (has_new_objects or is_lone)

        return [place for place in values if stays(*place)]

    def _is_setup(self, holder: Holder, key: Hashable, value: object, has_objects: bool) -> bool:
        """Whether a change is a library's lazy setup, which each worker will repeat by itself."""
        is_flag = type(value) in (bool, str)
        if is_flag and not (has_objects or backward_hooks(self.registry)):
            return False
        if is_flag and isinstance(holder.value, torch.nn.Module):
            self.registry.latches.setdefault(holder.value, set()).add(str(key))
        if _moves_on(holder, key) or any(map(_is_scripts, leaves_of(value))):
            return False
        is_first = holder.name(key) not in self.findings.set_up
        self.findings.set_up.add(holder.name(key))
        return is_first and not holder.is_scripts_own()

    def review(self, reports: list[Changes], is_computed: bool) -> bool:
        """Takes the items' changes. Returns False, and changes nothing, if they need their order.

        Under --shards, it is a collective. The round `is_computed` unless a restarted worker
        replays it to reach a saved position."""
        self._merged = {}
        keys = set[str]().union(*reports)
        if "failure" in keys or "is_cumulative" not in keys:
            return True
        if self._final is not None and not needs_merging(reports):
            self._merged = self._final
            # After its first step, a single worker repeats no item, and needs no old values.
            is_single = self.workers.count == 1 and not self.findings.threads
            if self.kind == RoundKind.accumulate and is_single:
                self.census.unrecorded |= self._activations
            return True
        self.census.unrecorded.clear()  # The run may have grown.
        if self._is_thorough is None:
            self.census.update(is_thorough=False)
        for path in reports[-1].get(_ABSENT, ()) if is_computed else ():
            self.absent.add(path)
        self._merged = self._merge(reports)
        self._meters.note_watched([each.get("meters", []) for each in reports])
        self._meters.misread = {path for each in reports for path in each.get(DOUBTS, ())}
        self._is_doubted = self._has_failed = is_computed and DOUBTS in keys
        if "operations" in keys and not self._is_doubted:
            operations = [each.get("operations", []) for each in reports]
            agree = self.workers.of_shards if is_computed else None
            self._has_failed = not self._meters.replay(operations, agree)
        return not self._has_failed

    def take_leaders_times(self, broadcast: Callable[[Any], Any]) -> None:
        """In order, each worker has measured its own times, but kept state must be equal on all."""
        if not self._is_doubted or self.workers.call:
            return
        kept = (each for each in self._merged if each[0].path()[0] in self.registry.objects)
        places = {repr((x.path(), key)): (x, key) for x, key in kept}
        own = {name: self._merged[place] for name, place in places.items()}
        own |= {name: new.tail for name, new in own.items() if type(new) is Appended}
        lists = {name: new if type(new) is list else [new] for name, new in own.items()}
        times = {name: own[name] for name in own if set(map(type, lists[name])) == {float}}
        for name, value in broadcast(times).items():
            if type(own.get(name)) is list:
                own[name][:] = value
            elif name in places:
                self._merged[places[name]] = value

    def finish(self, reports: list[Changes]) -> None:
        """Applies the changes that `review` has merged, or raises a failed item's exception."""
        assign_all(self._merged)
        # A round is part of a reference cycle, and must not keep activations until a collection.
        self._merged = {}
        self._latest = {}
        self._final = None
        self._inputs = {}
        failure = next((each["failure"] for each in reports if "failure" in each), None)
        if failure and self.workers.call:
            self.workers.call.fail_round(failure)

    def _merge(self, reports: list[Changes]) -> Values:
        """Returns the values that the items' effects leave. A cumulative item has all so far."""
        cumulative = [n for n, each in enumerate(reports) if each.get("is_cumulative")]
        by_item: dict[Place, list[Any]] = {}
        incomplete = set()
        unpacker = Unpacker(self.census)
        find = functools.cache(self.census.find)  # Hundreds of items change the same variables.
        for report in reports[max(cumulative, default=0) :]:
            unpacker.begin()
            for path, key, value, *_ in report.get("effects", ()):
                with contextlib.suppress(KeyError):  # Only the leader has that object.
                    holder = find(path)
                    if value == _TOO_LARGE:  # A restart is replaying a round that ran in order.
                        incomplete.add(holder.scope())
                        continue
                    by_item.setdefault((holder, key), []).append(unpacker.change(holder, value))
        merged: Values = {}
        for (holder, key), values in by_item.items():
            is_sum = _is_trl_sum(holder, key) or (*holder.path(), key) in self.findings.sums
            if is_sum or holder.scope() not in incomplete:  # A table's length goes with the table.
                merged[holder, key] = add_up(holder.get(key), values) if is_sum else values[-1]
        return merged


def unshared_in(reports: list[Changes]) -> str:
    """Returns why the items need their order if one has changed what it cannot share, or ""."""
    names = next((each[_UNSHARED] for each in reports if _UNSHARED in each), "")
    return names and f"a microbatch changes {names}, and the next one may build on that"


def _names(places: list[Place]) -> list[str]:
    return [holder.name(key) for holder, key in places]


def needs_merging(reports: list[Changes]) -> bool:
    """Whether items have had side effects without seeing each other's."""
    has_effects = any(each.keys() & {"effects", "operations", DOUBTS} for each in reports)
    return has_effects and not reports[-1].get("is_cumulative")


def _is_scripts(value: Any) -> bool:
    """Whether a value is one of the script's own functions, methods or objects."""
    if type(value) is functools.partial:
        return _is_scripts(value.func)
    if type(value) in (FunctionType, MethodType) and hasattr(value, "__code__"):
        return is_user_file(value.__code__.co_filename)
    return is_user_object(value)


def _moves_on(holder: Holder, key: Hashable) -> bool:
    """Whether a change advances an iterator or replaces an object, which was set up already."""
    old = holder.get(key) if isinstance(holder, Table) else MISSING
    return type(holder) is Cursor or not (old is MISSING or is_data(old))


def _is_trl_sum(holder: Holder, key: Hashable) -> bool:
    places = [(holder, key), *holder.lineage()]
    owners = (owner.value for owner, name in places if name in compat.TRL_SUMS)
    return any(is_declared(each, frozenset(["trl"])) for each in owners)
