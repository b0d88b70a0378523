"""Batches that Python makes. Each is a pure function of its place in the run."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from teson.common.problems import InputError
from teson.common.settings import TRANSFORMERS_MODULE, Settings
from teson.replay import leave_findings

from .calling import Forward
from .permutation import Permutation
from .user_code import import_all, load

_DESCRIPTION_MAX = 4096  # characters


class Batches(Protocol):
    """The caller seeds all random number generators before it asks for a batch."""

    @property
    def size(self) -> int | None:
        """The number of training samples, if there is an end to them."""

    @property
    def validation_batches(self) -> int:
        """How many there are, at most train.evaluate_batches."""

    def training(self, step: int, lane: int, microbatch: int) -> Any: ...

    def validation(self, index: int) -> Any: ...


class FunctionBatches:
    size = None

    def __init__(self, settings: Settings) -> None:
        import_all(settings)
        self._training = load(settings["data.function"])
        self.validation_batches = 0
        if settings["data.validation_function"]:
            self._validation = load(settings["data.validation_function"])
            self.validation_batches = settings["train.evaluate_batches"]

    def training(self, step: int, lane: int, microbatch: int) -> Any:
        return _plain(self._training(step, lane, microbatch))

    def validation(self, index: int) -> Any:
        return _plain(self._validation(index))


class DatasetBatches:
    """Shuffles a map-style data set as data::Sampler shuffles a corpus.

    Which samples are held out depends on the data set's length alone, so runs with different seeds
    have the same validation set.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._rows: int = settings["batch.sequences"]
        self._dataset = _open_dataset(settings, "data.dataset")
        collate = settings["data.collate"]
        self._collate = load(collate) if collate else default_collate
        # transformers' model reads no text, so only the user's own code might.
        self._reads_text = bool(collate or settings["model.loss"]) or (
            settings["model.module"] != TRANSFORMERS_MODULE
        )
        if not self._reads_text:
            first = None
            with contextlib.suppress(Exception):  # its batch may be among data.skip_batches
                first = self._dataset[0]
            _refuse_record(first)
        length = len(self._dataset)
        self.size = length
        self._split: Permutation | None = None
        if settings["data.validation_dataset"]:
            self._validation_set = _open_dataset(settings, "data.validation_dataset")
            self._validation_size = len(self._validation_set)
        else:
            fraction = settings["data.validation_fraction"]
            self._validation_set = self._dataset
            self._validation_size = max(1, round(length * fraction)) if fraction else 0
            self.size -= self._validation_size
            self._split = Permutation(length, 0, 0) if fraction else None
        self._check_size()
        full_batches = max(self._validation_size // self._rows, min(self._validation_size, 1))
        self.validation_batches: int = min(full_batches, settings["train.evaluate_batches"])

    def training(self, step: int, lane: int, microbatch: int) -> Any:
        """A replay adds (row + 1) · batch.microbatches to `microbatch` for copies of one row."""
        lanes, microbatches = self._settings["batch.lanes"], self._settings["batch.microbatches"]
        alone, microbatch = divmod(microbatch, microbatches)
        first = ((step * lanes + lane) * microbatches + microbatch) * self._rows
        orders: dict[int, Permutation] = {}
        indices = []
        for draw in range(first, first + self._rows):
            epoch, position = divmod(draw, self.size)
            if epoch not in orders:
                orders[epoch] = Permutation(self.size, self._settings["train.seed"], epoch)
            indices.append(orders[epoch](position))
        if alone:
            indices = [indices[alone - 1]] * self._rows
            self._describe(f"{lane} {microbatch} {alone - 1}", indices[0])
        return self._fetch(self._dataset, indices)

    def _describe(self, place: str, index: int) -> None:
        index = self._split(index) if self._split else index
        sample = {"index": index, "text": repr(self._dataset[index])[:_DESCRIPTION_MAX]}
        leave_findings(self._settings, place, samples={place: sample})

    def validation(self, index: int) -> Any:
        """Spreads the samples evenly over the set. One smaller than a batch repeats samples."""
        wanted = self.validation_batches * self._rows
        places = range(index * self._rows, (index + 1) * self._rows)
        first = self.size if self._split else 0
        indices = [first + place * self._validation_size // wanted for place in places]
        return self._fetch(self._validation_set, indices)

    def _fetch(self, dataset: Any, indices: list[int]) -> Any:
        if self._split:
            indices = [self._split(index) for index in indices]
        fetch_many = getattr(dataset, "__getitems__", None)
        samples = fetch_many(indices) if fetch_many else [dataset[index] for index in indices]
        columns = list(map(_text_columns, samples)) if isinstance(samples, list) else []
        if not any(columns):
            return _plain(self._collate(samples))
        # Trainer drops such columns first, but a collator may read them.
        rest = [{k: s[k] for k in s if k not in text} for s, text in zip(samples, columns)]
        if not self._reads_text:
            return _plain(self._collate(rest))
        try:
            return _plain(self._collate(samples))
        except Exception:
            with contextlib.suppress(Exception):
                if all(rest):
                    return _plain(self._collate(rest))
            if self._collate is default_collate:
                _refuse_record(samples[0])
            raise

    def _check_size(self) -> None:
        if self.size == 0:
            raise ValueError(
                "data.dataset has one sample, which is held out; set data.validation_fraction = 0"
            )
        recorded = self._settings["data.dataset_size"]
        if recorded not in (None, self.size):
            raise ValueError(
                f"data.dataset has {self.size} training samples, but data.dataset_size is "
                f"{recorded}; restore the data set, or begin a new run (--start-anew)"
            )


def check_dataset(dataset: object, what: str) -> None:
    """Raises unless `dataset`, which the message calls `what`, is map-style and has samples."""
    kind = type(dataset).__name__
    if isinstance(dataset, DataLoader):
        raise TypeError(f"{what} is a DataLoader; give its dataset and its collate function")
    if isinstance(dataset, Mapping):
        raise TypeError(f"{what} is a {kind} with the keys {list(dataset)[:8]}; give one split")
    if isinstance(dataset, IterableDataset) or not is_map_style(dataset):
        raise TypeError(
            f"{what} must be a map-style Dataset, with __len__ and __getitem__, found {kind}. An "
            "IterableDataset cannot repeat a batch after a failure: store its samples, or make "
            "batches in a function of (step, lane, microbatch), as data.function"
        )
    if len(dataset) == 0:  # type: ignore[arg-type]
        raise ValueError(f"{what} is empty")


def is_map_style(thing: object) -> bool:
    return hasattr(type(thing), "__len__") and hasattr(type(thing), "__getitem__")


def is_record(sample: object) -> bool:
    """Whether a sample holds text or messages, and no tokens."""
    if not isinstance(sample, Mapping) or "input_ids" in sample or not _text_columns(sample):
        return False
    return not any(isinstance(value, torch.Tensor) and value.dim() for value in sample.values())


def without_unread_text(batch: Mapping[str, Any], forward: Forward) -> Mapping[str, Any]:
    """Leaves out the columns of text that `forward` cannot take, as Trainer does."""
    unread = _text_columns(batch) - forward.names
    rest = {key: batch[key] for key in batch if key not in unread}
    if unread and not rest.keys() & (forward.names - {"labels"}):
        raise InputError(_not_tokenized(unread))
    return batch if forward.takes_any_keyword else rest


def _refuse_record(sample: Any) -> None:
    if is_record(sample):
        raise InputError(_not_tokenized(_text_columns(sample)))


def _not_tokenized(columns: set[str]) -> str:
    return (
        f"the data set has text or messages in {sorted(columns)[:8]}, but no tokens. Pass it to "
        "teson.train as data=, which takes a datasets.Dataset or a list of records; or save it "
        "(to_json) and name the file in data.corpus; or tokenize it, perhaps in data.collate"
    )


def _text_columns(sample: object) -> set[str]:
    def is_text(value: object) -> bool:
        if isinstance(value, Mapping):
            return any(map(is_text, value.values()))
        return (
            any(map(is_text, value[:1]))
            if isinstance(value, (list, tuple))
            else isinstance(value, str)
        )

    return {key for key in sample if is_text(sample[key])} if isinstance(sample, Mapping) else set()


def _open_dataset(settings: Settings, key: str) -> Any:
    import_all(settings)  # both sets start from one seed, so a random split is the same for both
    dataset = load(settings[key])
    if callable(dataset) and not is_map_style(dataset):
        dataset = dataset()
    check_dataset(dataset, f"{key} ({settings[key]})")
    return dataset


def _plain(batch: Any) -> Any:
    """torch.export can flatten a dict, but not a BatchEncoding."""
    return dict(batch) if isinstance(batch, Mapping) else batch


def open_batches(settings: Settings) -> Batches | None:
    """Returns None for a job that trains on a corpus."""
    if settings["data.dataset"]:
        return DatasetBatches(settings)
    return FunctionBatches(settings) if settings["data.function"] else None
