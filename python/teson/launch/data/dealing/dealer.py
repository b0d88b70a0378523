"""Decides which loaders are dealt, and holds the load rounds.

For each step, the loader's reader calls `begin_step`. The loop then calls `before_boundary` and,
after a possible save, `at_boundary`, which loads the batches. A restart calls `load` before these
two. A load round is a collective, so whether one is held may depend only on what all workers know.
"""

from __future__ import annotations

import itertools
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import torch

from teson.launch import NamedObjects, StateDict, compat
from teson.launch.data.loaders import journal_of
from teson.launch.runtime import notes, process
from teson.launch.state.census import listed
from teson.launch.state.values import as_data, digest, hash_text, is_data, leaves_of
from teson.launch.state.variables import module_variable
from teson.notices import AsUnderTorchrun, Cost, NotChecked, Notice

from .batches import LOAD_ALL_REMEDY, DeferredBatch, DeferredList, tokens_in
from .passes import DealtPass, Plan, dealing, has_fixed_order
from .probe import Verdict
from .streams import StreamPass
from .watch import LoadWatch

# Returns the numbers that all workers need of a batch. They must be as many for each batch.
Measure = Callable[[Any], Sequence[float]]
_UNREPEATABLE = "unrepeatable data"
_CHANGED = "the variables that loading changes"
_STEPS_BETWEEN_CHECKS_MAX = 64
_ONE_OWNER = 2  # stands for a step whose batches one worker has loaded, and so in order
_IN_PLACE = 1  # stands for a load's changes that cannot be undone
_GUIDE = "docs/reference/launch.md#data-loading"


class Runner(Protocol):
    """What a Dealer needs of the StepRunner."""

    workers: Any
    script: Any

    def may_deal(self) -> bool: ...
    def locally(self, *key: object) -> AbstractContextManager[None]: ...
    def load_round(self, count: int, identity: int, load: Callable[[int], bytes]) -> Any: ...


class Dealer:
    """Reads loaders so that each batch is loaded only by the worker that computes it."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        # For each loader, why it is not dealt, or "". A run restored from a bucket lacks the notes
        # by which its workers have agreed on these, so checkpoints have them too.
        self.decisions: dict[object, str] = {}
        self._said: set[object] = set()
        # This worker's indices in the latest step of each length, from which prefetching guesses.
        self._owned: dict[int, list[int]] = {}
        self._coming: list[DeferredBatch] = []  # a step's batches, until their load round
        self._measure: Measure | None = None
        # A restarted worker has missed the load rounds before its first boundary. So on all
        # workers, a load round counts only until the next boundary.
        self._boundaries = 0
        self._changed: list[str] = []  # the variables that this worker's loads have changed
        self._changed_at = 0  # the step at which the last of these first changed
        self._checks = 0  # Each check takes a batch at another place in its step.

    def read(
        self,
        loader: Any,
        site: object,
        step_size: int | None,
        is_seeded: bool = False,
        others: NamedObjects | None = None,
        epoch: int = 0,
    ) -> Iterator[Any]:
        """Iterates over `loader`, and yields DeferredBatches unless the loader cannot be dealt.

        `site` names the loader's use in the script. An evaluation has no `step_size`. A loader that
        `is_seeded` seeds its batches itself, and comes with its `epoch`. The collator may read the
        `others`."""
        if not self._runner.may_deal():
            yield from loader
            return
        if obstacle := obstacle_of(loader, step_size, self._runner.script.deals_subclasses):
            self.explain(obstacle, of_evaluation=not step_size)
            yield from loader
            return
        base = getattr(loader, "base_dataloader", loader)
        is_stream = isinstance(base.dataset, torch.utils.data.IterableDataset)
        has_length = not is_stream and hasattr(type(base.dataset), "__len__")
        size = len(base.dataset) if has_length else 0
        if not is_seeded and (journal := journal_of(base)):
            # One line of a script may read several loaders. A loop may make one in each iteration.
            site = site, journal.iterations[::2] or journal.key
            epoch = journal.count + sum(journal.iterations[-1:]) if step_size else 0
        plan = Plan(
            group=step_size or self._runner.workers.items_at_once,
            decide=partial(self._decide, (site, size), epoch, not step_size),
            alone=partial(self._runner.locally, "load"),
            owned=self._owned if step_size else {},
            seeds=not is_seeded,
            others=others or {},
            on_change=self._note_changes,
            is_watched=self._runner.workers.count > 1 or base.num_workers > 0,
        )
        if is_stream:
            is_worker = self._runner.workers.may_restart
            settle = partial(self._settle_stream, site)
            yield from StreamPass(loader, plan, settle) if is_worker else loader
            return
        with dealing(base, plan) as held:
            batches = iter(loader)
            first = list(itertools.islice(batches, 1))
        if first:
            yield first.pop()
            yield from batches
        del held

    def _decide(
        self, site: object, epoch: int, is_evaluation: bool, name: str, probe: Callable[[], Verdict]
    ) -> bool:
        """Whether to deal a loader. The first worker to arrive decides for all.

        A data set may begin to use its state late, so the epochs 0, 1, 2, 4, 8 and so on are
        probed. An obstacle holds for the rest of the run."""
        keys = [("dealing", site, name, each) for each in range(epoch.bit_length() + 1)]

        def find_obstacle() -> str:
            if known := next(filter(None, map(self.decisions.get, keys)), _request_to_load_all()):
                return known
            with self._runner.locally("load"):
                verdict = probe()
            if verdict.unrepeatable:
                self._warn_of_difference(name, f", which differ in {verdict.unrepeatable}")
            return verdict.state

        if not self._runner.workers.may_restart:
            return False
        key = keys[-1]
        if key not in self.decisions:
            self.decisions[key] = notes.agree(key, find_obstacle)
        if obstacle := self.decisions[key]:
            self.explain(obstacle, is_evaluation)
        elif _request_to_load_all():
            text = Cost(f"warning: TESON_LOAD_ALL comes too late for {name}; {LOAD_ALL_REMEDY}")
            self._say(("too late", name), text, per_session=True)
        return not obstacle

    def explain(self, obstacle: str, of_evaluation: bool = False) -> None:
        """Says once why every worker loads every batch, and what that costs."""
        if (workers := self._runner.workers.count) > 1 and self._runner.may_deal():
            batches = "every batch of an evaluation" if of_evaluation else "every batch"
            text = Cost(
                f"every worker loads {batches}, since {obstacle}. That is {workers} times the "
                f"loading of a rank under torchrun ({_GUIDE})"
            )
            self._say(("loads all", obstacle), text, per_session=True)

    def _settle_stream(self, site: object, found: str) -> str:
        """Returns why every worker collates every batch of a stream, or "", and says so.

        An obstacle holds for the rest of the run, since a collator's state may rest for a while."""
        key = "stream", site
        if obstacle := self.decisions.get(key) or _request_to_load_all() or found:
            self.decisions[key] = obstacle
        workers = self._runner.workers.count
        if workers == 1:  # Collating on demand would save nothing, and change the order.
            return obstacle or "there is one worker"
        if obstacle:
            self.explain(obstacle)
        else:
            text = Cost(
                "every worker reads all rows of the stream, and collates only its own batches. "
                f"With a map-style data set, {workers} workers would share the reading ({_GUIDE})"
            )
            self._say("reads all rows", text, per_session=True)
        return obstacle

    def _note_changes(self, names: list[str]) -> None:
        """Takes the variables that a dealt load has changed, which may be a cache or state."""
        new = [name for name in dict.fromkeys(names) if name not in self._changed]
        if not new:
            return
        self._changed += new
        notes.agree(_CHANGED, lambda: new)  # Another worker may be the one to see a difference.
        self._changed_at = self._runner.workers.step
        text = AsUnderTorchrun(
            f"loading a batch changes {listed(new)}, but only in the process that loads it, as "
            "under torchrun. That is harmless for a cache, an open file or a statistic. If other "
            "samples depend on it, the result is not that of plain Python; then "
            f"{LOAD_ALL_REMEDY} ({_GUIDE})"
        )
        self._say(("loading changes", *new), text, per_session=False)

    def _warn_of_difference(self, name: str, detail: str = "") -> None:
        text = NotChecked(
            f"warning: the same samples of {name} gave two different batches{detail}. Training "
            "goes on, but a failure may change bits, and audits skip such batches. If the data set "
            "or the collator has state, the result is not that of plain Python even without a "
            f"failure; then {LOAD_ALL_REMEDY} ({_GUIDE})"
        )
        self._say(_UNREPEATABLE, text, per_session=False)

    def _stop_at_difference(self, problem: str) -> None:
        """Data that never repeats, as with BPE dropout, explains any difference."""
        if not has_unrepeatable_data() and problem not in self._said:
            self._said.add(problem)
            self._runner.workers.stop_unless_accepted(f"{problem} ({_GUIDE})")

    def _say(self, key: object, notice: Notice, per_session: bool) -> None:
        if key not in self._said:
            self._said.add(key)
            notes.agree(key, partial(process.worker().warn, notice), per_session)

    def begin_step(self, batches: list[DeferredBatch], measure: Measure | None = None) -> None:
        """Takes the batches that a loader has just yielded for the coming step."""
        self._coming = batches
        self._measure = measure
        self._note_settings()

    def _note_settings(self) -> None:
        source = self._coming[0].source
        settings = source.snapshot()
        for batch in self._coming:
            if not batch.is_read_ahead:
                batch.settings = settings
        if ahead := _read_ahead(self._coming):
            ahead.settings = settings
            ahead.is_read_ahead = True

    def before_boundary(self, value: object) -> None:
        """Forgets batches that are not in the loop's `value`, such as those of an evaluation."""
        if self._coming and not self._measure and not _contains(value, self._coming[0]):
            self._coming = []

    def at_boundary(self) -> None:
        """Loads the coming step's batches before the script can change their data set."""
        self._boundaries += 1
        self.announce(self._coming, self._measure)

    def announce(self, items: Sequence[Any], measure: Measure | None = None) -> None:
        """Holds a load round for a step's items, if some are DeferredBatches that need one."""
        batches = [each for each in items if type(each) is DeferredBatch]
        if all(each.announced_after == self._boundaries for each in batches):
            return
        if self._coming and self._coming[0] is batches[0]:
            self._coming = []
        if self._runner.script.position.target:
            return
        source = batches[0].source
        key = "late state", source.name
        if obstacle := self.decisions.get(key):
            self.explain(obstacle)
        fresh = [x for x in (*batches, _read_ahead(batches)) if x and not x.is_fetched]
        owned, changes = self._hold_round(items, batches, measure, is_in_order=bool(obstacle))
        # The first step with state may not yet have a batch that depends on it, so two are tried.
        trials = [("tried", x, n) for n in range(2) for x in sorted(changes - {0, _ONE_OWNER})]
        unknown = [each for each in trials if each not in self.decisions]
        if unknown and _IN_PLACE not in changes and not obstacle:
            # Loading has begun to assign variables, and the order may matter.
            assert type(source) is DealtPass
            for undo in filter(None, source.watch.undoing.values()):
                undo()
            dealt = [each.digest for each in batches]
            for each in fresh:
                each.forget()
            owned, _ = self._hold_round(items, batches, measure, is_in_order=True)
            if _ONE_OWNER not in changes:
                self.decisions |= {each: "" for each in unknown if each[-1] == unknown[0][-1]}
            if dealt != [each.digest for each in batches]:
                self.decisions[key] = f"a batch of {source.name} depends on the batches before it"
        if batches[0].early_digest not in (0, batches[0].digest):
            self._stop_at_difference(
                f"a batch of {batches[0].source.name} that the loader had read ahead was loaded "
                "again, and has changed. If the script changes a large array or container of its "
                "data in place, assign a new one instead"
            )
        self._owned[len(items)] = sorted(set(owned))
        batches[-1].source.expect(self._owned, batches[-1].position + 1)
        if self._is_check_due():
            self._check_another(items, owned)

    def _hold_round(
        self,
        items: Sequence[Any],
        batches: list[DeferredBatch],
        measure: Measure | None,
        is_in_order: bool,
    ) -> tuple[list[int], set[int]]:
        """Returns this worker's indices, and a digest of the variables that each owner changes."""
        owned = []
        source = batches[0].source
        watch = source.watch if type(source) is DealtPass else LoadWatch()
        watch.undoing = {}
        # Plain Python would load the next step's first batch after this step's, in this process.
        # The owner of the first batch does that, since it will probably own that batch too.
        ahead = _read_ahead(batches)
        reads_ahead = len(items) - 1 if self._runner.workers.count == 1 else 0
        for each in filter(None, [*batches, ahead]) if is_in_order else ():
            each.fetch()

        def load(index: int) -> bytes:
            owned.append(index)
            batch = items[index]
            if type(batch) is not DeferredBatch:
                return b""
            measures = measure(batch.fetch()) if measure else ()
            summary = batch.own_digest(), tokens_in(batch.fetch()), *measures
            early = ahead.own_digest() if index == reads_ahead and ahead and ahead.settings else 0
            changes = 0
            if watch.undoing and self._runner.workers.count > 1:
                changes = (
                    digest(sorted(watch.undoing)) if all(watch.undoing.values()) else _IN_PLACE
                )
            if changes > _ONE_OWNER and len(owned) == len(items):
                changes = _ONE_OWNER
            return struct.pack(f"<QQQq{len(measures)}d", changes, early, *summary)

        summaries = self._runner.load_round(len(items), _identity(batches), load)
        layout = struct.Struct(f"<QQQq{max(map(len, summaries)) // 8 - 4}d")
        found = set()
        for batch, summary in zip(batches, layout.iter_unpack(b"".join(summaries))):
            changes, early, batch.digest, batch.tokens, *batch.measures = summary
            found.add(changes)
            batch.announced_after = self._boundaries
            if early and ahead and (is_in_order or not ahead.early_digest):
                ahead.early_digest = early
        return owned, found

    def _is_check_due(self) -> bool:
        """The intervals double, and begin anew when loading changes another variable."""
        steps = self._runner.workers.step - self._changed_at
        return bool(steps & (steps - 1) == 0 or steps % _STEPS_BETWEEN_CHECKS_MAX == 0)

    def _check_another(self, items: Sequence[Any], owned: list[int]) -> None:
        """Loads a batch of another worker, whose earlier loads differ, and so would its state."""
        start = max(owned, default=0)
        others = [index % len(items) for index in range(start, start + len(items))]
        others = [x for x in others if x not in owned and type(items[x]) is DeferredBatch]
        if others:
            self.check(items[others[self._checks % len(others)]])
            self._checks += 1

    def check(self, batch: DeferredBatch) -> bool:
        """Loads a batch, and returns whether it equals its owner's."""
        if batch.digest is None or batch.own_digest() == batch.digest:
            return True
        if process.current and notes.path_of(_CHANGED, per_session=False).exists():
            changed = self._changed or notes.agree(_CHANGED, list[str])
            self._stop_at_difference(
                f"the same samples of {batch.source.name} gave two different batches, and loading "
                f"changes {listed(changed)}. For plain Python's result, {LOAD_ALL_REMEDY}"
            )
        self._warn_of_difference(batch.source.name)
        return False

    def save(self) -> StateDict:
        """Returns what a restart cannot tell from the indices of the coming step's batches."""
        if not self._coming:
            return {}
        saved: StateDict = {"is_coming": True}
        first, last = self._coming[0], self._coming[-1]
        settings = zip(first.settings or (), first.source.snapshot())
        if any(old is not new for old, new in settings) and is_data(first.fetch()):
            saved["read_ahead"] = as_data(first.fetch())
        if first.early_digest:
            saved["early_digest"] = first.early_digest
        if type(last.source) is StreamPass:
            saved["last"] = last.own_digest()
        return saved

    def load(self, saved: StateDict) -> bool:
        """Takes a result of `save`, once the script's objects have their saved state.

        Returns False if a stream is not where it was."""
        if not self._coming:
            return True
        first, last = self._coming[0], self._coming[-1]
        first.is_read_ahead = False
        first.early_digest = saved.get("early_digest", 0)
        self._note_settings()
        if not saved:  # This worker has only replayed their step.
            self._coming = []
        if "read_ahead" in saved:
            first.replace(saved["read_ahead"])
        return "last" not in saved or last.own_digest() == saved["last"] or has_unrepeatable_data()


def has_unrepeatable_data() -> bool:
    """Whether a worker of this run has found that the same samples give different batches."""
    return process.current is not None and notes.path_of(_UNREPEATABLE, per_session=False).exists()


def _request_to_load_all() -> str:
    """Returns why no loader of this run is to be dealt, or ""."""
    if os.environ.get("TESON_LOAD_ALL"):
        return "TESON_LOAD_ALL is set"
    # This is the run with which `--check` compares the others (session/check_script.cpp).
    if os.environ.get("TESON_CHECK") and Path(process.worker().settings["run_dir"]).name == "plain":
        return "it is the reference of --check"
    return ""


def _contains(value: object, batch: DeferredBatch) -> bool:
    """Whether nested containers have the list of `job.batched` that has `batch`."""
    with suppress(RecursionError):
        lists = (each for each in leaves_of(value) if type(each) is DeferredList)
        return any(entry is batch for each in lists for entry in each.entries())
    return False


def _identity(batches: list[DeferredBatch]) -> int:
    """Returns a digest of the batches' indices, which is quick for plain integers."""
    indices = list(itertools.chain.from_iterable(each.indices for each in batches))
    return hash_text(repr(indices)) if set(map(type, indices)) <= {int} else digest(indices)


def _read_ahead(batches: list[DeferredBatch]) -> DeferredBatch | None:
    """Returns the next step's first batch, if the loader has yielded that already."""
    latest = batches[-1].source.latest()
    return latest if latest and latest.position == batches[-1].position + 1 else None


def obstacle_of(loader: Any, step_size: int | None, deals_subclasses: bool) -> str:
    """Returns why a loader cannot be dealt, whatever its data, or ""."""
    is_stream = isinstance(getattr(loader, "dataset", None), torch.utils.data.IterableDataset)
    prepared = ("DataLoaderShard", "DataLoaderDispatcher") if is_stream else ("DataLoaderShard",)
    classes = [module_variable("accelerate.data_loader", name) for name in prepared]
    base = loader.base_dataloader if type(loader) in classes else loader
    cls, plain = type(base), torch.utils.data.DataLoader
    loads_alike = all(getattr(cls, x, None) is getattr(plain, x, None) for x in compat.LOADING)
    if not (cls is plain or (loads_alike and deals_subclasses)):
        return f"the batches come from a {cls.__name__}, and not from a plain DataLoader"
    if not getattr(base, "in_order", True):
        return "the loader has in_order=False"
    if is_stream and not step_size:
        return "its data set is a stream"
    if is_stream:  # Accelerate's own loop would do the skipping.
        return "the loader skips its first batches" if vars(loader).get("skip_batches") else ""
    if base.batch_sampler is None:
        return "the loader has batch_size=None"
    # The probe needs two batches, and plain Python would sample the second after the first step.
    reads_one = step_size == 1 and base is loader and not base.num_workers
    if reads_one and not has_fixed_order(base.batch_sampler):
        return "a step has one batch, and the sampler may follow the training"
    return ""
