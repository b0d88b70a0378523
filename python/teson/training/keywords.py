"""Turns the keywords of `teson.train` into configuration keys."""

from __future__ import annotations

import contextlib
import inspect
import math
import os
import pathlib
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from teson.program import config_value
from teson.training.naming import name_of

_DEFAULT_LANES = 4  # job::BatchSection
_PROFILE_STEPS_MAX = 100  # controller::parse_step_range


def split_first_argument(
    first: object, model: Any, init_from: object, settings: Mapping[str, Any] | None
) -> tuple[str | None, Any]:
    """Returns the TOML file and what builds the model."""
    if isinstance(first, (str, os.PathLike)):
        file = os.fspath(first)
        if not file.endswith(".toml") and (os.path.isdir(file) or not os.path.exists(file)):
            raise ValueError(f"'{file}' is not a TOML file; name a pretrained model as init_from=")
        return file, model
    if first is not None and model is not None:
        raise TypeError("the model is given twice: as the first argument and as model=")
    if first is None and model is None and init_from is None and not settings:
        raise TypeError("expected a function that builds the model, init_from=, or a TOML file")
    return None, model if first is None else first


def merge(given: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Joins the keys of keywords, where None means unset, with `settings`."""
    keys = {key: value for key, value in given.items() if value is not None}
    for key in keys:
        if settings.get(key, keys[key]) != keys[key]:
            raise ValueError(f"{key} is set by a keyword and in settings; leave one out")
    for name in ("shards", "tensor_parallel", "context_parallel", "pipeline_parallel"):
        if not isinstance(degree := keys.get(f"cluster.{name}", 1), int):
            raise TypeError(f"{name}: expected an int, found {degree!r}")
    implied = {}
    if keys.get("cluster.shards", 1) * keys.get("cluster.context_parallel", 1) > 1:
        implied["cluster.share"] = "weights"
    return {**implied, **settings, **keys}


def model_keys(model: object, loss: object, lora: int | Mapping[str, Any] | None) -> dict[str, Any]:
    keys: dict[str, Any] = {}
    if model is not None:
        torch = sys.modules.get("torch")
        if torch and isinstance(model, torch.nn.Module):
            raise TypeError(
                f"expected a function or class that builds the model, found a "
                f"{type(model).__name__} instance; pass make_model, not make_model()"
            )
        _check_arguments(model, "model", 0, "no arguments; bind them with functools.partial")
        keys["model.module"] = name_of(model, "model")
    if loss is not None:
        _check_arguments(loss, "loss", 2, "the module's output and the targets")
        if inspect.isclass(loss):
            raise TypeError(f"loss: expected a function, found the class {loss.__name__}")
        keys["model.loss"] = name_of(loss, "loss")
    if isinstance(lora, Mapping):
        if not lora.get("rank"):
            raise ValueError(f"lora: expected a 'rank' above 0, found {dict(lora)}")
        keys.update({f"lora.{key}": value for key, value in lora.items()})
    elif lora is not None:
        keys["lora.rank"] = lora
    return keys


def data_keys(data: object, collate: object, validation: object) -> dict[str, Any]:
    keys: dict[str, Any] = {}
    if is_corpus(data):
        keys["data.corpus"] = _paths(data)
    elif _is_function_of(data, 3):
        keys["data.function"] = name_of(data, "data")
    elif data is not None:
        keys["data.dataset"] = _dataset_name(data, "data", "(step, lane, microbatch)")
    if collate is not None:
        _check_arguments(collate, "collate", 1, "a list of samples")
        keys["data.collate"] = name_of(collate, "collate")
    if is_corpus(validation):
        if "data.function" in keys:
            raise TypeError("validation: beside a batch function, expected a function of (index)")
        keys["data.validation"] = _paths(validation)
    elif _is_function_of(validation, 1):
        keys["data.validation_function"] = name_of(validation, "validation")
    elif validation is not None:
        keys["data.validation_dataset"] = _dataset_name(validation, "validation", "(index)")
    return keys


def profile_flags(profile: object, debug: bool) -> list[str]:
    if profile is False:
        return []
    if debug:
        raise ValueError("give profile or debug, not both")
    if profile is True:
        return ["--profile"]
    if not isinstance(profile, range):
        raise TypeError(f"profile: expected True or a range of steps, found {profile!r}")
    if profile.step != 1 or profile.start < 1 or not 0 < len(profile) <= _PROFILE_STEPS_MAX:
        raise ValueError(
            f"profile: expected up to {_PROFILE_STEPS_MAX} consecutive steps, counted from 1, such "
            f"as range(50, 55); found {profile!r}"
        )
    return ["--profile-steps", f"{profile[0]}-{profile[-1]}"]


def inject_flags(inject: str | Sequence[str] | None, debug: bool) -> list[str]:
    faults = inject if isinstance(inject, (list, tuple)) else [] if inject is None else [inject]
    if not all(isinstance(fault, str) for fault in faults):
        raise TypeError(
            f"inject: expected a fault such as 'kill:replica=1,step=20', or a list of them; "
            f"found {inject!r}"
        )
    if faults and debug:
        raise ValueError("give inject or debug, not both")
    return [f"--inject={fault}" for fault in faults]


def defaults_without_file(keys: Mapping[str, Any], nodes: int) -> dict[str, Any]:
    """What a call without a TOML file means where it says nothing."""
    script = getattr(sys.modules["__main__"], "__file__", None) or ""
    # Tensor-parallel ranks share a node.
    spread = ("cluster.shards", "cluster.context_parallel", "cluster.pipeline_parallel")
    nodes_per_replica = math.prod(keys.get(key, 1) for key in spread)
    defaults: dict[str, Any] = {
        "run.name": pathlib.Path(script).stem if os.path.isfile(script) else "run",
        "cluster.replicas": max(1, -(-nodes // max(1, nodes_per_replica))),
    }
    if keys.get("data.dataset") or keys.get("data.function"):
        defaults["batch.sequence_length"] = 1  # so that tokens count samples
    return defaults


def choose_lanes(keys: Mapping[str, Any], batch_size: int | None, start_anew: bool) -> int:
    """A run keeps its lanes on any mesh. Small meshes get the same number, and so the same bits."""
    folder = pathlib.Path(keys.get("run.dir") or f"runs/{keys['run.name']}")
    if not start_anew and any(folder.glob("checkpoints/inc-*")):
        with contextlib.suppress(FileNotFoundError):
            return int(config_value((folder / "config.toml").read_text("utf-8"), "batch", "lanes"))
    workers = max(1, keys["cluster.replicas"] * keys.get("cluster.shards", 1))
    rows = keys.get("batch.microbatches", 1) * keys.get("batch.sequences", 1)
    fits = _DEFAULT_LANES % workers == 0 and (batch_size or 0) % (_DEFAULT_LANES * rows) == 0
    return _DEFAULT_LANES if fits else workers


def batch_keys(batch_size: int, config: str, keys: Mapping[str, Any]) -> dict[str, int]:
    """Divides the global batch. If batch.sequences is among `keys`, the rest is accumulated."""
    free, fixed = "sequences", "microbatches"
    if "batch.sequences" in keys:
        free, fixed = fixed, free
    lanes, factor = config_value(config, "batch", "lanes"), config_value(config, "batch", fixed)
    share, rest = divmod(batch_size, lanes * factor)
    if share < 1 or rest:
        raise ValueError(
            f"batch_size counts the samples of a step on all workers: expected a multiple of "
            f"{lanes * factor} (batch.lanes = {lanes}, batch.{fixed} = {factor}), "
            f"found {batch_size}"
        )
    if keys.get(f"batch.{free}", share) != share:
        raise ValueError(f"batch_size = {batch_size} contradicts [batch]; leave one out")
    return {f"batch.{free}": share}


def is_corpus(data: object) -> bool:
    entries = data if isinstance(data, (list, tuple)) and data else [data]
    return all(isinstance(entry, (str, os.PathLike)) for entry in entries)


def _paths(data: Any) -> list[str]:
    return [os.fspath(entry) for entry in (data if isinstance(data, (list, tuple)) else [data])]


def accepts(function: Any, arguments: int) -> bool:
    try:
        inspect.signature(function).bind(*[None] * arguments)
    except TypeError:
        return False
    except ValueError:  # a builtin without a signature
        pass
    return True


def _is_function_of(thing: object, arguments: int) -> bool:
    return not inspect.isclass(thing) and accepts(thing, arguments) and not accepts(thing, 0)


def _check_arguments(function: object, argument: str, count: int, which: str) -> None:
    if not isinstance(function, str) and not accepts(function, count):
        found = getattr(function, "__qualname__", type(function).__name__)
        raise TypeError(f"{argument}: expected a callable that takes {which}; found {found}")


def _dataset_name(data: object, argument: str, batch_arguments: str) -> str:
    from teson.training.models.batches import check_dataset, is_map_style

    if callable(data) and not is_map_style(data):
        which = f"no arguments and returns a Dataset, or {batch_arguments} and returns a batch"
        _check_arguments(data, argument, 0, which)
    else:
        check_dataset(data, argument)
    return name_of(data, argument)
