"""Turns a data set of text or conversations that is passed to `teson.train` into a corpus.

Its records are written as JSON Lines into the run's folder, so everything else is as for a file.
"""

from __future__ import annotations

import contextlib
import datetime
import filecmp
import inspect
import json
import math
import os
import pathlib
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from teson.common.cache import make_private_folder
from teson.program import config_value, run_folder
from teson.training import keywords

FOLDER = "dataset_records"  # teson/job/run_folder.cpp leaves it in place


class Records:
    """`config_of(data, validation)` returns the job's configuration as `teson config` prints it.
    With a `scratch` folder, the run's own is not written to."""

    def __init__(
        self, model: object, config_of: Callable[[Any, Any], str], scratch: str | None
    ) -> None:
        self._model, self._config_of, self._scratch = model, config_of, scratch
        self._config = ""

    def as_corpora(self, data: Any, validation: Any) -> tuple[Any, Any]:
        """Returns the arguments, with a file's path in the place of each data set of records."""
        given = (data, validation)
        if not any(map(_may_hold_records, given)):
            return given
        problem = None
        try:
            self._config = self._config_of(*(FOLDER if _may_hold_records(x) else x for x in given))
        except (TypeError, ValueError) as error:
            problem = error  # unless these are records, the job may be right as it is
        if any(self._value("data", key) for key in ("collate", "dataset", "function")):
            return given
        training, held_out = map(self._open, given)
        if training is None and (held_out is None or _may_hold_records(data)):
            return given
        if self._module_reads(dict((training or held_out)[0])):
            return given
        if problem:
            raise problem
        return (
            data if training is None else self._store(training, "train.jsonl"),
            validation if held_out is None else self._store(held_out, "validation.jsonl"),
        )

    def _value(self, table: str, key: str) -> Any:
        return config_value(self._config, table, key)

    def _open(self, source: Any) -> Any:
        """Returns None unless `source` gives records."""
        from teson.training.models.batches import is_record
        from teson.training.models.user_code import keeping_generators, seed_all

        # Whatever is wrong with a data set is reported when the run opens it.
        with contextlib.suppress(Exception), keeping_generators():
            seed_all((self._value("train", "seed") or 0) % 2**32)  # as a worker does
            dataset = source() if _may_hold_records(source) and callable(source) else source
            if _is_table(dataset) and is_record(dataset[0]):
                return dataset
        return None

    def _module_reads(self, record: dict[str, Any]) -> bool:
        """Whether the user's own `forward` takes these columns, and so needs no tokens of ours."""
        from teson.common.settings import TRANSFORMERS_MODULE
        from teson.training.models import calling, deferred, user_code

        name = self._value("model", "module") or self._model
        if not name or name == TRANSFORMERS_MODULE:
            return False
        with contextlib.suppress(Exception), user_code.keeping_generators():
            user_code.seed_all(0)
            build = self._model if callable(self._model) else user_code.load(str(name))
            module = deferred.build_deferred(build)[0]
            kinds = [each.kind for each in inspect.signature(module.forward).parameters.values()]
            if kinds == [inspect.Parameter.VAR_KEYWORD]:
                return True
            forward = calling.Forward(module)
            takes_rest = forward.takes_any_keyword or bool(self._value("model", "loss"))
            named = forward.names & record.keys()
            required = set(forward.positional) - forward.defaults.keys()
            has_arguments = bool(required) and required <= record.keys()
            return has_arguments or named == record.keys() or (takes_rest and bool(named))
        return False

    def _store(self, dataset: Any, name: str) -> str:
        kept = pathlib.Path(os.path.abspath(run_folder(self._config)), FOLDER, name)
        path = pathlib.Path(self._scratch, name) if self._scratch else kept
        make_private_folder(path.parent)
        unfinished = path.with_suffix(f".tmp-{os.getpid()}")
        try:
            with unfinished.open("w", encoding="utf-8", errors="backslashreplace") as file:
                file.writelines(
                    json.dumps(row, ensure_ascii=False) + "\n" for row in _rows(dataset)
                )
            if kept.exists() and filecmp.cmp(unfinished, kept, shallow=False):
                return str(kept)
            return str(unfinished.replace(path))
        finally:
            unfinished.unlink(missing_ok=True)


def _whole(dataset: Any) -> Any:
    """`random_split` returns Subsets."""
    data = sys.modules.get("torch.utils.data")
    return _whole(dataset.dataset) if data and isinstance(dataset, data.Subset) else dataset


def _is_table(dataset: object) -> bool:
    """The samples of other classes are not looked at, since reading one may have side effects."""
    library = getattr(sys.modules.get("datasets"), "Dataset", list)
    return isinstance(_whole(dataset), (list, tuple, library)) and not keywords.is_corpus(dataset)


def _may_hold_records(source: object) -> bool:
    return _is_table(source) or (callable(source) and keywords.accepts(source, 0))


def _rows(dataset: Any) -> Iterator[Any]:
    features = getattr(_whole(dataset), "features", None)
    return (_as_json(row, features) for row in dataset)


def _as_json(value: Any, feature: Any) -> Any:
    """Arrow gives every object the fields of all others, as nulls; these are left out again."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, Mapping):
        fields = feature if isinstance(feature, Mapping) else {}
        kept = (key for key in value if value[key] is not None or key not in fields)
        return {key: _as_json(value[key], fields.get(key)) for key in kept}
    if isinstance(value, (list, tuple)):
        part = feature[0] if isinstance(feature, list) else getattr(feature, "feature", None)
        return [_as_json(each, part) for each in value]
    if isinstance(value, datetime.date):
        return value.isoformat()
    is_number = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_number or isinstance(value, str) else None
