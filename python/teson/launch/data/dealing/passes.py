"""A pass over a map-style DataLoader in which a worker loads only the batches that it asks for.

The loader's own iterator still does the loading, with its worker processes, prefetching and pinned
memory. Only its sampler is replaced, by one that yields this worker's requests.
"""

from __future__ import annotations

import collections
import functools
import itertools
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import torch

from teson.launch import NamedObjects, Refusal
from teson.launch.data.loaders import journal_of
from teson.launch.state.values import digest

from .batches import LOAD_ALL_REMEDY, DeferredBatch
from .makers import MakerSettings, Snapshot, makers_of
from .probe import Verdict, probe_loader
from .requests import Request, Seeded, accept_requests
from .watch import LoadWatch, Watched

_NOTHING = Request()
_SAMPLER_LIBRARIES = ("torch.", "transformers.", "accelerate.")


def _no_batch() -> None:
    """Stands for a weak reference where there is no batch."""


def has_fixed_order(sampler: Any) -> bool:
    """Whether a sampler may run ahead. The script's own may follow the training."""
    sampler = getattr(sampler, "_teson_part", sampler)
    if type(sampler) is range:
        return True
    if not type(sampler).__module__.startswith(_SAMPLER_LIBRARIES):
        return False
    inner = (getattr(sampler, name, None) for name in ("sampler", "batch_sampler"))
    return all(has_fixed_order(each) for each in inner if each is not None)


class Plan(NamedTuple):
    """How a pass is read."""

    group: int  # the number of batches in a step, or of workers in an evaluation
    # Takes the data set's name and a function that probes the loader, and says whether to deal.
    decide: Callable[[str, Callable[[], Verdict]], bool]
    alone: Callable[[], AbstractContextManager[None]]  # surrounds a load
    owned: dict[int, list[int]]  # as for Source.expect
    seeds: bool  # False for a Trainer's data set, which seeds its batches itself
    others: NamedObjects  # further objects that a collator may read
    on_change: Callable[[list[str]], None]  # takes the variables that a load has changed
    is_watched: bool  # False if one process loads all batches, and so in order


class DealtPass:
    """Takes the place of a DataLoader's iterator. It yields real batches if it must not deal."""

    def __init__(self, loader: Any, indices: Iterator[Any], plan: Plan, seed: int) -> None:
        self._loader = loader
        self._plan = plan
        self._indices = indices
        self._seed = seed
        self._makers = makers_of(loader.dataset, loader.collate_fn)
        self.name = next(iter(self._makers))
        self.watch = LoadWatch()
        self.fetcher: Any = None  # the loader's own iterator
        # A yielded batch refers to this pass, so the pass refers to batches only weakly.
        self.latest: Callable[[], DeferredBatch | None] = _no_batch
        self._depth = (loader.prefetch_factor or 0) * loader.num_workers
        self._has_fixed_order = has_fixed_order(loader.batch_sampler)
        self._ahead = collections.deque[DeferredBatch]()  # sampled, but not yet yielded
        self._sampled = self._yielded = 0
        self._wanted = weakref.WeakValueDictionary[int, DeferredBatch]()  # by position
        self._urgent: DeferredBatch | None = None
        self._in_flight = collections.deque[Callable[[], Any]]()  # the requested batches
        self._owned = plan.owned
        self._stride = self._start = 0

    @functools.cached_property
    def is_dealt(self) -> bool:
        self._sample(2)
        if not self._ahead:
            return False
        requests = self._request(self._ahead[0]), self._request(self._ahead[-1])
        return self._plan.decide(self.name, lambda: probe_loader(self._loader, *requests))

    @functools.cached_property
    def _settings(self) -> MakerSettings:
        # Loader workers have their own copies, which the script cannot change.
        return MakerSettings(
            {} if self._depth else self._makers | self._plan.others, looks_inside=True
        )

    @property
    def has_dealt(self) -> bool:
        return self._yielded > 0

    @property
    def is_skimmed(self) -> bool:
        """Whether the next batch directly follows the last one, with no script code in between."""
        return self._yielded % self._plan.group > 1

    def _sample(self, count: int) -> None:
        """Runs the sampler until it has yielded `count` batches in all."""
        for indices in itertools.islice(self._indices, max(count - self._sampled, 0)):
            listed = indices if hasattr(indices, "__len__") else list(indices)
            batch = DeferredBatch(self._sampled, listed)
            self._ahead.append(batch)
            self._sampled += 1
            if self._depth:
                self._wanted[batch.position] = batch

    def _sample_ahead(self) -> None:
        """Runs the sampler for the loader workers' prefetching, equally far on all workers."""
        if not self._has_fixed_order:
            self._sample(self._yielded + self._depth)  # as far as plain Python
        elif self._yielded % self._plan.group == 0:
            self._sample(self._yielded + (self._depth + 1) * self._plan.group)

    def _request(self, batch: DeferredBatch) -> object:
        if self._plan.seeds:
            return Seeded(batch.indices, (self._seed, batch.position))
        return batch.indices

    def __iter__(self) -> DealtPass:
        return self

    def __next__(self) -> Any:
        if not self.is_dealt:
            return next(self.fetcher)
        if self._depth:
            self._sample_ahead()
        if not self._ahead:
            self._sample(self._sampled + 1)
        if not self._ahead:
            raise StopIteration
        batch = self._ahead.popleft()
        batch.source = self
        self.latest = weakref.ref(batch)
        self._yielded += 1
        if self._depth and not self._has_fixed_order:
            self._sample_ahead()
        return batch

    def snapshot(self) -> Snapshot:
        return self._settings.snapshot()

    def next_request(self) -> object:
        """Answers the loader's iterator, which asks once for each batch that it hands out."""
        if not self.is_dealt:
            self._sample(self._sampled + (not self._ahead))
            if not self._ahead:
                raise StopIteration
            return self._request(self._ahead.popleft())
        if self._depth and not self._yielded:
            self._sample_ahead()
        batch = self._urgent or self._next_prefetch()
        self._urgent = None
        self._in_flight.append(weakref.ref(batch) if batch else _no_batch)
        if batch is None:
            return _NOTHING
        batch.is_requested = True
        request = self._request(batch)
        return Watched(request, self.watch) if self._plan.is_watched else request

    def _next_prefetch(self) -> DeferredBatch | None:
        for position in self._expected():
            batch = self._wanted.get(position)
            if batch and not batch.is_requested:
                return batch
        return None

    def _expected(self) -> Iterator[int]:
        """Yields the positions that this worker will probably load next."""
        if self._stride:
            yield from range(self._start + self._stride, self._sampled, self._stride)
            return
        group = self._plan.group
        for first in range(self._start, self._sampled, group):
            size = min(group, self._sampled - first) if self._has_fixed_order else group
            for index in self._owned.get(size, ()):
                yield first + index

    def expect(self, owned: dict[int, list[int]], start: int) -> None:
        self._owned = owned
        self._stride = 0
        self._start = start
        while self._in_flight and self._in_flight[0] is _no_batch and self._next_prefetch():
            self._receive()

    def expect_every(self, stride: int, start: int) -> None:
        self._stride = stride
        self._start = start

    def _receive(self) -> None:
        """Takes one answer from the loader's iterator, which then sends the next request."""
        if self.fetcher._sampler_iter.dealt_pass() is not self:
            raise Refusal(
                f"a batch of {self.name} is needed after its loader's persistent workers have "
                f"begun another pass; set persistent_workers=False, or {LOAD_ALL_REMEDY}"
            )
        try:
            value = next(self.fetcher)
        finally:
            batch = self._in_flight.popleft()()
        if self._plan.is_watched and value:
            self._plan.on_change(value.changed)
            value = value.batch
        if batch:
            batch.fetched = value

    def load(self, batch: DeferredBatch) -> Any:
        if not batch.is_requested:
            self._urgent = batch
        with self._plan.alone(), self._settings.as_of(batch.settings):
            while not batch.is_fetched:
                self._receive()
        return batch.fetched


class _Requests(Iterator[object]):
    """The sampler's iterator. Its reference is weak, so that a dropped pass ends its workers."""

    def __init__(self, dealt_pass: DealtPass) -> None:
        self.dealt_pass: Callable[[], Any] = weakref.ref(dealt_pass)

    def __next__(self) -> object:
        return self.dealt_pass().next_request()


class _RequestSampler:
    """Takes the place of a loader's batch sampler while a pass begins."""

    def __init__(self, loader: Any, plan: Plan) -> None:
        self._teson_part = loader.batch_sampler
        self._loader = loader
        self._plan = plan
        self._seed: int | None = None
        self.latest: DealtPass | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_teson_part"), name)

    def __len__(self) -> int:
        return len(self._teson_part)

    __class__ = property(lambda self: type(self._teson_part))  # for `isinstance`

    def __iter__(self) -> _Requests:
        if self._seed is None:
            self._seed = _seed_of_pass(self._loader) if self._plan.seeds else 0
        self.latest = DealtPass(self._loader, iter(self._teson_part), self._plan, self._seed)
        return _Requests(self.latest)

    def take(self, fetcher: Any) -> DealtPass:
        """Returns the pass that has begun with the loader's own iterator."""
        begun = self.latest
        assert begun is not None
        self.latest = None
        begun.fetcher = fetcher
        return begun


def _seed_of_pass(loader: Any) -> int:
    """Returns a seed that a restarted worker finds too, without drawing a random number."""
    if loader.persistent_workers:  # Only their first pass draws from the generator.
        journal = journal_of(loader)
        passes = vars(loader)["_teson_passes"] = vars(loader).get("_teson_passes", 0) + 1
        return digest((torch.initial_seed(), journal.count if journal else passes))
    return digest((loader.generator or torch.default_generator).get_state())


@contextmanager
def dealing(loader: Any, plan: Plan) -> Iterator[list[DealtPass]]:
    """Makes a DealtPass of the pass over a DataLoader that begins within the block.

    Without a journal, as under plain `python`, the batches are only seeded. The caller must then
    hold the yielded list for as long as it reads them."""
    accept_requests()
    sampler = _RequestSampler(loader, plan)
    journal = journal_of(loader)
    held: list[DealtPass] = []

    def use(batch_sampler: object) -> None:
        vars(loader)["batch_sampler"] = batch_sampler
        if loader._iterator is not None:  # Persistent workers keep their iterator.
            loader._iterator._index_sampler = batch_sampler

    use(sampler)
    if journal:
        journal.starter.adopt = sampler.take
    try:
        yield held
    finally:
        use(sampler._teson_part)
        held += filter(None, [sampler.latest])
        if journal:
            journal.starter.adopt = None
