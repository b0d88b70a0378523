"""Applies the side effects of a round's items, such as `self.tokens += n`, on every worker.

An item is usually a microbatch (see rounds.py). The worker that computes an item undoes the item's
changes to the script's objects, and sends the changes with the item's result. After the round,
every worker applies the changes of all items. A single worker lets each item see the changes of
the earlier items, as plain Python does.

Several workers compute items in parallel, so they need an ordering check, called a *trial*: each
worker computes the round's first items in order. If the order changes a result, the items depend on
each other, and the whole round is computed in order (in_order.py). Otherwise the trial shows which
merge rule, such as a sum or a maximum, reproduces each variable. A variable without a rule needs
the order too. Trials recur at growing intervals, and whenever a new variable changes or the
remaining candidate rules disagree. A number or a list that is summed needs no further trial, since
each round proves it independent (independence/tallies.py).

The shards of a replica must compute a trial together, although variables such as timers may differ
between shards. The shards therefore agree on each decision to compute an item.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator
from types import CodeType
from typing import Any

import torch

from teson.launch import Refusal, compat
from teson.launch.calls import Failure
from teson.launch.data.dealing.dealer import has_unrepeatable_data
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
    LONG,
    MISSING,
    ORDER,
    WHOLE,
    Appended,
    Array,
    Change,
    Cursor,
    Elements,
    Holder,
    Path,
    Table,
    is_declared,
)
from teson.launch.state.isolation import Backup, Changes
from teson.launch.state.merging import RULES, are_close, in_full, predictions
from teson.launch.state.packing import Packed, Packer, Unpacker
from teson.launch.state.registry import StateRegistry
from teson.launch.state.stamps import backward_hooks
from teson.launch.state.values import change_marker, is_data
from teson.notices import AsUnderTorchrun, NotChecked, Notice

from .independence.tallies import WATCHED, Doubts, Known, Tallies
from .independence.threads import ThreadReach, note_threads
from .rounds import RoundKind, Workers, is_power_of_two

_ITEM_BYTES_MAX = 1 << 20  # Anything larger is probably an activation.
_ONCE_BYTES_MAX = 64 << 20
_TRIAL_SPACING = 8  # The step number grows by about this factor between periodic trials.
_TRIAL_ITEMS = 4  # A trial takes this many items, and then all if a merge rule is still ambiguous.
_TOO_LARGE = ("too large",)  # This marker replaces a value that is too large to send.
_UNSHARED = "unshared"  # In an item's report: the names of changes that cannot be sent.
DOUBTS = "doubts"  # In an item's report: the tallies that the item may have needed in order.
_OVERWRITTEN = "overwritten"  # In an item's report: the meters that it has assigned anew.
_REPLACED = "replaced"  # This ends the label of a place within an object that the items replace.

# An effect is a holder's path, the changed key, the new value, and the old value if it is a scalar.
Effect = tuple[Path, Hashable, Packed, Any]
Observe = Callable[[int], object]  # computes an item again, and returns a digest of its result


class Findings:
    """What a worker has learnt of the script's side effects."""

    def __init__(self) -> None:
        # The candidate merge rules of each variable, and the step of the next trial for each kind
        # of round, are equal on all workers. Checkpoints store both.
        self.rules: dict[Path, list[str]] = {}
        self.next_trials: dict[str, int] = {}
        # Items that change all variables of one of these lists depend on each other.
        self.dependences: list[list[Path]] = []
        self.tallies: dict[str, Known] = {}  # by call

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
    kind: RoundKind
    call: str
    items: list[Any]
    is_continued: bool = False  # whether an earlier round has had the same call's first items

    def __post_init__(self) -> None:
        self.count = len(self.items)
        self._is_alone = self.workers.count == 1
        self._runs_in_order = self._is_alone
        self._is_thorough: bool | None = None  # until the census is up to date
        self._next = 0  # the item that may continue from `_latest`
        self._latest: Values = {}
        self._by_item: Values = {}  # for each changed place, its value after each item
        self._labels: dict[Place, Path] = {}  # each place's key in `Findings.rules`
        self._final: Values | None = None  # the values after all items, if all ran here in order
        self._merged: Values = {}  # what `review` has found for `finish` to assign
        self._has_unshared = False  # whether an item has made a change that cannot be sent
        self._tallies = Tallies(self.census, self.findings.tallies.setdefault(self.call, {}))
        self._doubts: list[Doubts] = []  # those of the items of a trial
        self._inputs: dict[int, Backup] = {}  # the original inputs that items changed in place
        self._written: set[Holder] = set()  # large tensors, of which the census has no copy
        self._activations: set[Place] = set()  # where a single worker has put large values

    @contextlib.contextmanager
    def item(self, number: int) -> Iterator[Changes]:
        """Surrounds an item, and yields its report for `finish`, which is filled at the end."""
        report: Changes = {}
        if not self.workers.may_restart:  # Under plain `python`, the effects just happen.
            yield report
            return
        if self._is_thorough is None:
            self.findings.rounds[self.call] += 1
            self._is_thorough = is_power_of_two(self.findings.rounds[self.call])
            self.census.update(self._is_thorough)
        is_in_order = number == 0 or (self._runs_in_order and number == self._next)
        inherits = bool(number and is_in_order and self._latest)
        if self.census.unrecorded:
            self.census.release_values()
        if inherits:
            assign_all(self._latest)
        self._latest = {}  # What the item replaces is freed at once.
        note_threads(self.findings.threads)
        with self._with_original_input(number), self._tallies.item(number, self._runs_in_order):
            yield report

        changed = self.census.changed(self._is_thorough)
        self._tallies.note_copies()
        if doubts := self._tallies.doubts:  # The changes may hold stand-ins, and will be discarded.
            self._doubts.append(doubts)
            places = (each for each in differences_in(changed) if _can_undo(each[0]))
            assign_all(recorded_at(each for each in places if not self._may_be_threads(*each)))
            changed = self.census.changed(self._is_thorough)
        if not self._is_alone and (tables := _undo_tables(changed)):
            report.update({_UNSHARED: listed(tables), "is_cumulative": False})  # See witness.py.
        effects = self._take_back(changed, report)
        self._next = number + 1 if is_in_order else 0
        if self._next == self.count:
            self._final = self._latest
        if self._latest or inherits:
            report.update(effects=effects, is_cumulative=is_in_order)
        if self.findings.dependences and (doubts or "effects" in report):
            report.update(dependences=self.findings.dependences)
        for name, found in (DOUBTS, doubts), (_OVERWRITTEN, self._tallies.replaced):
            if found:
                report.update({name: found, "is_cumulative": False})  # See witness.py.

    @contextlib.contextmanager
    def in_order(self, is_repeat: bool) -> Iterator[None]:
        """Surrounds all items of the round, which every worker computes as a single one would."""
        self._is_alone = self._runs_in_order = True
        if is_repeat:
            with self._repeating():
                yield
            return
        with self.workers.computing_all() as writes:
            with contextlib.nullcontext() if writes else self._without_logs():
                yield

    def take_input(self, number: int, batch: object) -> None:
        """Takes a batch that was loaded between items. Loading's changes are no item's effects."""
        self.items[number] = batch
        if self._is_thorough is not None:
            self.census.update(self._is_thorough)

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

    @contextlib.contextmanager
    def _repeating(self) -> Iterator[None]:
        """Surrounds the items of a trial, which must leave no trace in tensors and logs."""
        backup = Backup([each.value for each in self._written])
        with self.workers.repeating(), self._without_logs():
            yield
        backup.restore()

    def _without_logs(self) -> contextlib.AbstractContextManager[None]:
        holders = (x for x in self.census.holders.values() if not self._is_in_reach(x, WHOLE))
        return without_logs((each.value for each in holders), bool(self.findings.threads))

    @functools.cached_property
    def _reach(self) -> ThreadReach:
        return ThreadReach(self.census, self.findings.threads)

    def _may_be_threads(self, holder: Holder, key: Hashable) -> bool:
        """Whether another thread may be changing a place. Kept state is the same on all workers."""
        return self._is_in_reach(holder, key) and self._reach.may_change(holder, key)

    def _is_in_reach(self, holder: Holder, key: Hashable) -> bool:
        if not (self.findings.threads and self._reach.has(holder, key)):
            return False
        return holder.path()[0] not in self.registry.objects

    @contextlib.contextmanager
    def calling(self, report: Changes) -> Iterator[None]:
        """Surrounds the script's function, and ignores an error that a tally has caused.

        In a call of a replicated actor, the error goes into the `report`, for `finish` to raise."""
        try:
            yield
        except Exception as error:
            if self._tallies.explain(error):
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
            if is_harmless or self._is_setup(*place, values[place]):
                setups.append(place)
        # A dict's key order is not sent. It is restored after the entries.
        tables = (each for each in changed if type(each) is Table and each.is_reordered())
        orders: Values = {(each, ORDER): list(each.read()) for each in tables}
        if self.workers.count > 1:
            unshared = [place for place in staying if place not in setups]
            large = [
                place for place in values if place in packer.too_large and place not in staying
            ]
            is_undone = self._report_unshared(unshared, large, list(orders), report)
            if is_undone:  # A flag and what it stands for are made again together.
                setups = [place for place in setups if not _can_undo(place[0])]
                staying = setups + [place for place in staying if self._may_be_threads(*place)]

        self._latest = {place: new for place, new in values.items() if place not in staying}
        effects = [
            (holder.path(), key, packer.packed.get((holder, key), _TOO_LARGE), _scalar(old))
            for (holder, key), old in recorded_at(self._latest).items()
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

    def _report_unshared(
        self, staying: list[Place], large: list[Place], orders: list[Place], report: Changes
    ) -> bool:
        """Asks for the round to be computed in order if an item's changes cannot be sent.

        Returns whether the `staying` places must be undone for that. Raises Refusal if there is no
        exact way."""
        if self.kind == RoundKind.once:
            if large:
                raise Refusal(
                    f"code on the leader changes {listed(_names(large))} by more than the other "
                    "workers can get. Make that change in code that all workers run, such as a "
                    "callback's on_step_end, or write the data to a file"
                )
            self._warn(staying + orders, AsUnderTorchrun("changed on one worker only, the leader"))
            return False
        of_threads = [place for place in staying if self._may_be_threads(*place)]
        if not self._is_alone:
            problem = "is changed by a thread of the script, so each worker has its own value"
            self._warn(of_threads, AsUnderTorchrun(problem))
        staying = [place for place in staying if place not in of_threads]
        if names := _names(staying + large + orders):
            report.update({_UNSHARED: listed(names), "is_cumulative": False})  # See witness.py.
            self._has_unshared = True
        if self._is_alone:
            return False
        if lasting := [place for place in staying if not _can_undo(place[0])]:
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

        def stays(holder: Holder, key: Hashable) -> bool:
            if (holder, key) in self.census.unrecorded:
                return True
            # A trainer's counters have nothing to do with a loss that it makes on first use.
            if (holder, key) in objects or (holder in with_objects and holder.key != "trainer"):
                return True
            if type(holder) is Array and not holder.recorded:
                self._written.add(holder)
                return self.count > 1
            if self._may_be_threads(holder, key):
                return True
            # A flag may say that this process has set something up, such as a hook.
            is_latch = holder.is_namespace or isinstance(holder.value, torch.nn.Module)
            is_lone = is_latch and holder not in with_data
            return (holder, key) in flags and (has_new_objects or is_lone)

        return [place for place in values if stays(*place)]

    def _is_setup(self, holder: Holder, key: Hashable, value: object) -> bool:
        """Whether a change is a library's lazy setup, which each worker will repeat by itself."""
        if isinstance(holder.value, torch.nn.Module) and type(value) in (bool, str):
            self.registry.latches.setdefault(holder.value, set()).add(str(key))
        if _moves_on(holder, key):
            return False
        is_first = holder.name(key) not in self.findings.set_up
        self.findings.set_up.add(holder.name(key))
        return is_first and not holder.is_scripts_own()

    def review(self, reports: list[Changes], observe: Observe | None) -> bool:
        """Merges the items' changes for `finish`. Returns False if the items need their order.

        It may compute items again, so the script's state must be that from before the round.
        `observe` is None on a restarted worker that replays the round to reach a saved position."""
        self._merged = {}
        if any("failure" in each for each in reports):
            return True
        if observe and not reports[-1].get("is_cumulative"):
            if self._are_doubted([each.get(DOUBTS, {}) for each in reports]):
                return False
        if not any("effects" in each for each in reports):
            return True
        is_complete = not needs_merging(reports)
        if is_complete and self._final is not None:
            self._merged = self._final
            # After its first step, a single worker repeats no item, and needs no old values.
            is_single = self.workers.count == 1 and not self.findings.threads
            if self.kind == RoundKind.accumulate and is_single:
                self.census.unrecorded |= self._activations
            return True
        self.census.unrecorded.clear()  # The run may have grown.
        if self._is_thorough is None:
            self.census.update(is_thorough=False)
        unknown = self._unpack(reports)
        if observe and not is_complete:
            is_rearranged = any(map(self._is_rearranged, self._by_item))
            if not self._are_independent(observe, is_rearranged) or self._has_reset(reports):
                return False
        self._merged = self._merge()
        if observe:
            problem = (
                "changed in a microbatch, but only the worker that computed it has that object"
            )
            self.workers.warn_once(unknown, AsUnderTorchrun(problem))
        return True

    def _are_doubted(self, by_item: list[Doubts]) -> bool:
        lasting = [[path] for path in self._tallies.settle(by_item)]
        self.findings.dependences += [x for x in lasting if x not in self.findings.dependences]
        return any(by_item)

    def _is_rearranged(self, place: Place) -> bool:
        """Whether an item has done more than append to a tally, as `heapq` does unnoticed."""
        if type(place[0].value) is not list or self._labels[place] not in self._tallies.known:
            return False
        changes = (each for each in self._by_item[place] if each is not _old(place))
        return place[1] == WHOLE and any(type(each) is not Appended for each in changes)

    def _has_reset(self, reports: list[Changes]) -> bool:
        """Whether an item has overwritten a sum that another item has changed too."""
        found = False
        for place, label in self._labels.items():
            resets = [label in each.get(_OVERWRITTEN, ()) for each in reports]
            if any(resets) and "sum" in self._rules_of(place):
                changes = (each is not _old(place) for each in self._by_item.get(place, ()))
                found |= sum(map(any, zip(resets, changes))) > 1
        is_possible = any(_OVERWRITTEN in each for each in reports)
        return is_possible and any(self.workers.of_shards(found))

    def shared_dependence(self, reports: list[Changes]) -> str:
        """Returns why the items need their order, or "", from their reports alone.

        A worker's own findings may differ from its peers', as after a trial of a timer."""
        known = [labels for each in reports for labels in each.get("dependences", ())]
        names = {}
        for report in reports if known else ():
            doubted = [(path[:-1], path[-1]) for path in report.get(DOUBTS, ())]
            for path, key, *_ in (*report.get("effects", ()), *doubted):
                with contextlib.suppress(KeyError):
                    holder = self.census.find(path)
                    names[_label(holder, path, key)] = holder.name(key)
        for labels in known:
            if names.keys() >= set(labels):
                changed = listed(names[each] for each in labels)
                return f"a microbatch changes {changed}, and the next one builds on that"
        return ""

    def finish(self, reports: list[Changes]) -> None:
        """Applies the changes that `review` has merged, or raises a failed item's exception."""
        assign_all(self._merged)
        # A round is part of a reference cycle, and must not keep activations until a collection.
        self._merged = {}
        self._latest = {}
        self._by_item = {}
        self._final = None
        self._inputs = {}
        failure = next((each["failure"] for each in reports if "failure" in each), None)
        if failure and self.workers.call:
            self.workers.call.fail_round(failure)

    def _unpack(self, reports: list[Changes]) -> list[str]:
        """Reads the items' changes into `_by_item`, and returns those that this worker lacks."""
        cumulative = [n for n, each in enumerate(reports) if each.get("is_cumulative")]
        unknown = []
        incomplete = set()
        unpacker = Unpacker(self.census)
        find = functools.cache(self._find)  # Hundreds of items change the same few variables.
        for number in range(max(cumulative, default=0), self.count):
            unpacker.begin()
            for path, key, packed, start in reports[number].get("effects", ()):
                try:
                    holder, old, summed = find(path, key)
                    if packed == _TOO_LARGE:  # A restart is replaying a round that ran in order.
                        incomplete.add(holder.scope())
                        continue
                    new = unpacker.change(holder, packed)
                    if summed is not None and start is not None:
                        # Add only the increment, since the main process may reset its sum.
                        with contextlib.suppress(TypeError):
                            new = new + (summed - start)
                    if (holder, key) not in self._by_item:
                        self._by_item[holder, key] = [old] * self.count
                    self._by_item[holder, key][number] = new
                except KeyError:
                    unknown.append(".".join(map(str, (*path, key))))
        # The rules learnt for an object that the items replace must not apply to its successor.
        for holder, key in self._labels:
            if (holder.parent, holder.key) in self._labels and not _is_trl_sum(holder, key):
                self._labels[holder, key] += (_REPLACED,)
        for place in list(self._by_item):  # The length of a table goes with the table.
            if place[0].scope() in incomplete and not _is_trl_sum(*place):
                del self._by_item[place]
        return unknown

    def _find(self, path: Path, key: Hashable) -> tuple[Holder, Any, Any]:
        """Labels a changed variable. Returns its holder, its value, and that as a known sum."""
        holder = self.census.find(path)
        old = holder.get(key)
        label = self._labels[holder, key] = _label(holder, path, key)
        return holder, old, _scalar(old) if self.findings.rules.get(label) == ["sum"] else None

    def _rules_of(self, place: Place) -> list[str]:
        if _is_trl_sum(*place):
            return ["sum"]
        return self.findings.rules.get(self._labels[place], list(RULES))

    def _options(self, place: Place) -> list[Any]:
        """Returns the place's merged value under each rule that the trials have left."""
        return list(predictions(self._rules_of(place), _old(place), self._by_item[place]).values())

    def _is_open(self, place: Place) -> bool:
        """Whether only a trial can tell the place's merged value."""
        options = self._options(place)
        if not options:
            return not self._is_discarded(place[0])
        return not all(_agree(place, options[0], other) for other in options)

    def _merge(self) -> Values:
        """Returns the merged value of each changed place."""
        merged: Values = {}
        for place, values in self._by_item.items():
            rule = _default_rule(place)
            options = self._options(place) or [predictions([rule], _old(place), values)[rule]]
            merged[place] = options[0]
        return merged

    def _are_independent(self, observe: Observe, is_rearranged: bool) -> bool:
        """Whether merging gives plain Python's result. Holds a trial if one is due."""
        findings = self.findings
        labels = self._labels
        changed = {label[:-1] if label[-1] == _REPLACED else label for label in labels.values()}
        is_known = any(changed.issuperset(each) for each in findings.dependences)
        is_due = self.workers.step >= findings.next_trials.get(self.kind.name, 0)
        is_due = is_rearranged or (is_due and not self.is_continued)
        for place, label in labels.items():
            is_due |= label not in findings.rules
            findings.rules[label] = self._rules_of(place)
            is_due |= self._is_tally(place, findings.rules) and label not in self._tallies.known
        doubtful = [place for place in labels if not _is_trl_sum(*place)]

        # The first round of a kind may set things up, so the second has a trial too.
        is_first = self.kind.name not in findings.next_trials
        next_trial = 0 if is_first else _TRIAL_SPACING * (self.workers.step - 1)
        for count in sorted({min(_TRIAL_ITEMS, self.count), self.count}):
            wants_trial = bool(doubtful) and (is_due or any(map(self._is_open, self._by_item)))
            knows, wants = map(any, zip(*self.workers.of_shards([is_known, wants_trial])))
            if knows or not wants:
                return not knows
            findings.next_trials[self.kind.name] = next_trial
            culprits = self._hold_trial(observe, count, doubtful)
            if any(self.workers.of_shards(bool(culprits or self._doubts))):
                findings.dependences += ([_label(h, h.path(), k) for h, k in x] for x in culprits)
                # Some culprits may be innocent, and go on changing without the others.
                findings.next_trials[self.kind.name] = 0
                return False
            is_due = is_rearranged
        return not any(self.workers.of_shards(any(map(self._is_open, self._by_item))))

    def _is_tally(self, place: Place, rules: dict[Path, list[str]]) -> bool:
        holder, key = place
        label = self._labels[place]
        if label[-1] != key or "sum" not in rules[label] or place not in self._by_item:
            return False
        if self._is_in_reach(holder, key):  # A thread that reads it could fail on a stand-in.
            return False
        is_list = key == WHOLE and type(holder.value) in WATCHED
        return (is_list or type(_old(place)) in (int, float)) and not _is_trl_sum(*place)

    def _hold_trial(self, observe: Observe, count: int, places: list[Place]) -> list[list[Place]]:
        """Computes the first `count` items in order, and keeps the merge rules that are right.

        Returns the groups of places through which items depend on each other. If it leaves
        `_doubts` instead, the items have read a tally that they will know in the next round."""
        self._doubts = []
        results, observed = self._changes_in_order(observe, count)
        # A trial must compare the items in order with the same items alone.
        has_own_batches = any(self.workers.of_shards(has_unrepeatable_data()))
        own = self._changes_alone(observe, range(count)) if has_own_batches else []
        known = set(self._tallies.known)
        rules = self.findings.rules.copy()
        unmerged = []
        for place in self._by_item.keys() & places:
            old = _old(place)
            label = self._labels[place]
            values = [each.get(place, old) for each in own] or self._by_item[place][:count]
            merged = predictions(rules[label], old, values)
            right = observed.get(place, old)
            rules[label] = [name for name in merged if _agree(place, merged[name], right)]
            if self._is_tally(place, rules):
                self._tallies.learn(label, old, self._by_item[place])
            else:
                self._tallies.known.pop(label, None)
            if not rules[label] and not self._is_discarded(place[0]):
                unmerged.append(place)

        needs_order = self._differ_alone(observe, results) or self._has_unshared
        # The round's items have run without a new tally's stand-in, and any of them may read it.
        if any(self.workers.of_shards(not known.issuperset(self._tallies.known))):
            self._changes_alone(observe, range(_TRIAL_ITEMS, self.count))
        if any(self.workers.of_shards(bool(self._doubts))):
            self._are_doubted([{}, *self._doubts])
            return []
        if needs_order:
            return [places]
        self.findings.rules.update(rules)
        # Some places change only when one item follows another.
        hidden = {each for each in observed if each not in self._labels and not _is_trl_sum(*each)}
        if any(self.workers.of_shards(bool(hidden))):
            if hidden.intersection(self._changes_in_order(observe, count)[1]):
                return [places]
        return [[place] for place in self._repeatable(observe, count, unmerged)]

    def _repeatable(self, observe: Observe, count: int, unmerged: list[Place]) -> list[Place]:
        """Returns the places that get the same values again. No order makes a timer exact."""
        if not any(self.workers.of_shards(bool(unmerged))):
            return []
        # The round's own values may differ from these only through a tally's stand-in.
        pairs = list(zip(*(self._changes_alone(observe, range(count)) for _ in range(2))))
        timers = [
            place
            for place in unmerged
            if not all(_agree(place, *(x.get(place, _old(place)) for x in each)) for each in pairs)
        ]
        for place in timers:
            self.findings.rules[self._labels[place]] = [_default_rule(place)]
            if self._is_tally(place, self.findings.rules):
                self._tallies.learn(self._labels[place], _old(place), self._by_item[place])
        self._warn(
            timers,
            NotChecked(
                "differs each time that a microbatch runs, as a timer does, so Tesón could not "
                "check how to merge it. A list gets all appends, and anything else its last change"
            ),
        )
        return [place for place in unmerged if place not in timers]

    def _is_discarded(self, holder: Holder) -> bool:
        """Whether the items have replaced the only reference to an object, as to a scratch dict."""
        parent = holder.parent
        if parent is None or holder.referrers - {id(parent.value)}:
            return False
        return (parent, holder.key) in self._by_item

    def _changes_in_order(self, observe: Observe, count: int) -> tuple[list[object], Values]:
        """Returns the results of the first `count` items in order, and what they change."""
        with self._repeating():
            self._runs_in_order = True
            results = [observe(number) for number in range(count)]
            self._runs_in_order = False
        return results, self._latest

    def _differ_alone(self, observe: Observe, in_order: list[object]) -> bool:
        """Whether an item has another result if it does not follow the earlier items."""
        with self._repeating():
            for number in sorted({*range(1, min(_TRIAL_ITEMS, len(in_order))), len(in_order) - 1}):
                alone = observe(number)
                # A result that does not even repeat, as with a clock, proves nothing.
                if alone != in_order[number] and alone == observe(number):
                    return True
        return False

    def _changes_alone(self, observe: Observe, numbers: range) -> list[Values]:
        """Returns the changes that each of these items makes on this worker."""
        changes = []
        with self._repeating():
            for number in numbers:
                observe(number)
                changes.append(self._latest)
        return changes

    def _warn(self, places: list[Place], problem: Notice) -> None:
        self.workers.warn_once(_names(places), problem)


def unshared_in(reports: list[Changes]) -> str:
    """Returns why the items need their order if one has changed what it cannot send, or ""."""
    names = next((each[_UNSHARED] for each in reports if _UNSHARED in each), "")
    return names and f"a microbatch leaves a change in {names} that other workers cannot get"


def _names(places: list[Place]) -> list[str]:
    return [holder.name(key) for holder, key in places]


def _can_undo(holder: Holder) -> bool:
    return type(holder) is not Cursor and (type(holder) is not Array or bool(holder.recorded))


def needs_merging(reports: list[Changes]) -> bool:
    """Whether items have had side effects without seeing each other's."""
    has_effects = any("effects" in each or DOUBTS in each for each in reports)
    return has_effects and not reports[-1].get("is_cumulative")


def _moves_on(holder: Holder, key: Hashable) -> bool:
    """Whether a change advances an iterator or replaces an object, which was set up already."""
    old = holder.get(key) if isinstance(holder, Table) else MISSING
    return type(holder) is Cursor or not (old is MISSING or is_data(old))


def _undo_tables(changed: list[Holder]) -> list[str]:
    """Resets the compat.POSITION_TABLES modules that have replaced a buffer.

    Returns the names of those that remember a length for later items, as dynamic RoPE does."""
    names = []
    for buffers in changed:
        owner = buffers.owner()
        if buffers.key != "_buffers" or not is_declared(owner.value, compat.POSITION_TABLES):
            continue
        if not owner.value.state_dict():
            if any(getattr(new, "ndim", 0) == 0 for new in owner.differences().values()):
                names.append(owner.name())
            assign_all(recorded_at(differences_in([buffers, owner])))
    return names


def _label(holder: Holder, path: Path, key: Hashable) -> Path:
    """Returns a variable's key in Findings. The entries of a growing or long table share one."""
    is_added = type(key) is not str and holder.get(key) is MISSING
    return *path, None if key != WHOLE and (is_added or holder.size() > LONG) else key


def _default_rule(place: Place) -> str:
    """A list gets all that was appended, and anything else its last change."""
    return "sum" if type(place[0]) is Elements and place[1] == WHOLE else "last change"


def _is_trl_sum(holder: Holder, key: Hashable) -> bool:
    places = [(holder, key), *holder.lineage()]
    owners = (owner.value for owner, name in places if name in compat.TRL_SUMS)
    return any(is_declared(each, frozenset(["trl"])) for each in owners)


def _old(place: Place) -> Any:
    holder, key = place
    return holder.get(key)


def _scalar(value: object) -> Any:
    """Returns a number or a floating-point tensor without dimensions, and None for all else."""
    if type(value) is torch.Tensor and value.ndim == 0 and value.is_floating_point():
        return value.detach()
    return value if type(value) in (int, float) else None


def _agree(place: Place, left: Any, right: Any) -> bool:
    if type(left) is type(right) is Appended:
        return are_close(left.tail, right.tail)
    left = in_full(_old(place), left)
    right = in_full(_old(place), right)
    container = place[0].value
    if isinstance(container, set):
        return set(left) == set(right)
    if isinstance(container, collections.deque) and (bound := container.maxlen):
        return are_close(left[-bound:], right[-bound:])
    return are_close(left, right)
