"""Looks at a Python model once before workers start, and exports it if the compiler can serve.

The caller is controller::prepare_python_model. docs/formats/model.md describes the files.
"""

from __future__ import annotations

import json
import pathlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import zip_longest
from typing import Any

import torch

from teson.common.library import open_library
from teson.common.problems import InputError, abridged
from teson.common.replacing import replacing, write_json
from teson.common.settings import MODEL_FILE, WEIGHTS_FILE, Settings, has_plain_build
from teson.training.hf import add_lora
from teson.training.models.batch_checks import sample
from teson.training.models.batches import Batches, open_batches
from teson.training.models.deferred import build_deferred
from teson.training.models.hooks.weights import has_bf16_weights
from teson.training.models.lazy import initialize_lazy
from teson.training.models.task import Task, build_module
from teson.training.models.user_code import evaluating, import_all, users_errors

from . import verify
from .batch_layout import offsets_of, signature, tensors_of
from .flops import count_flops
from .program import Unsupported, Value, encode
from .state import State
from .tensor_plan import tensor_plan
from .trace import trace

FORMAT = 1
SAMPLED_BATCHES = 16
SHORT_ROW = 256  # tokens that are compared if a microbatch is too large


def _recorded(path: pathlib.Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except ValueError as error:
        raise InputError(
            f"'{path}' is damaged ({error}); restore it, or remove its folder to export the "
            "model again, with the frozen weights that its code makes now"
        ) from None


def _one_shape(batches: Iterator[Any], kind: str) -> Any:
    first = next(batches)
    for batch in batches:
        if signature(batch) != signature(first):
            raise Unsupported(f"{kind} vary in shape: {signature(first)}, {signature(batch)}")
    return first


class _Exporter:
    def __init__(self, request: dict[str, Any]) -> None:
        self._request = request
        self._settings: Settings = request["settings"]
        self._folder = pathlib.Path(request["folder"])
        import_all(self._settings)  # what the user's files draw must not be deferred
        self._batches: Batches | None = open_batches(self._settings)
        module, initial = build_deferred(lambda: build_module(self._settings, add_lora))
        self._task = Task(module, self._settings)
        initialize_lazy(self._task, self._settings)
        self._state = State(module, initial, self._settings)
        self._samples: list[Any] = []  # of the training batches that Python makes
        self._packed = request["packed"] and self._task.takes_positions

    def run(self) -> dict[str, Any]:
        self._folder.mkdir(exist_ok=True)
        if not any(entry.kind == "trained" for entry in self._state.entries):
            raise InputError(f"{self._settings['model.module']} has no parameter to train")
        if not has_plain_build(self._settings) and (names := self._state.shared_memory()):
            raise InputError(
                f"{names[0]} and {names[1]} share memory, but are two parameters; to tie them, "
                "assign the parameter itself, as in head.weight = embedding.weight"
            )
        self._warn_of_two_rows()
        path = self._folder / MODEL_FILE
        before = _recorded(path) if self._request["resumes"] and path.exists() else {}
        model = {
            "format": FORMAT,
            "route": "hooks",
            "reason": before.get("reason") or 'train.route = "hooks"',
            "parameters": [entry.describe() for entry in self._state.entries],
            "bf16_weights": has_bf16_weights(self._task.module, self._settings),
        }
        checked = ""
        if self._settings["train.route"] in ("auto", "compiler"):
            try:
                exported = model | self._export(before)
                write_json(path, exported)
                checked = self._check() if self._request.get("check") else ""
                model = exported
            except Unsupported as problem:
                model["reason"] = abridged(problem)
        # A resumed run that has to keep the compiler is refused, and must find its files again.
        if model["route"] == "hooks" and self._settings["train.route"] != "compiler":
            write_json(path, model)
            for stale in self._folder.iterdir():
                if stale != path:
                    stale.unlink()
        batches = self._batches
        return {
            "route": model["route"],
            "reason": model["reason"],
            "checked": checked,
            "batch_size": model.get("batch_size") or 1,
            "dataset_size": batches and batches.size,
            "validation_batches": batches and batches.validation_batches,
        }

    def _warn_of_two_rows(self) -> None:
        name = self._task.optional_targets
        if not name or self._batches is None or not self._settings["data.function"]:
            return
        batch = sample(self._batches, self._request["first_batches"][0], 0, 0)
        if isinstance(batch, torch.Tensor) and self._task.is_pair(batch):
            print(
                f"warning: the batch is one tensor of two rows, and the second is passed as "
                f"`{name}`; return (batch,) to pass it whole, or tuple(batch) to split it",
                file=sys.stderr,
            )

    def _export(self, before: dict[str, Any]) -> dict[str, Any]:
        if self._request["obstacle"]:
            raise Unsupported(self._request["obstacle"])
        if self._batches is not None and (refusal := open_library(with_libtorch=True)[1]):
            raise Unsupported(str(refusal))
        training, validation = self._sample_batches()
        self._state.cast()
        self._calls, found = self._write_program(self._folder / "training", training)
        for name, batch in zip_longest(("evaluation", "evaluation_short"), validation):
            (self._folder / f"{name}.json").unlink(missing_ok=True)
            if batch is not None:
                with evaluating(self._task):
                    self._write_program(self._folder / name, batch)
        base = self._settings["base_model_dir"] if self._request["keeps_base"] else ""
        table = self._state.locate(base)
        has_weights = before.get("route") == "compiler" and (self._folder / WEIGHTS_FILE).exists()
        if has_weights and self._request["keeps_weights"]:
            table = _unchanged(before["parameters"], table)
        elif not self._settings["describe"]:
            with replacing(self._folder / WEIGHTS_FILE) as file:
                self._state.write(table, file)
        plan = tensor_plan(self._task.module)
        return {"route": "compiler", "reason": "", "parameters": table, **found, **plan}

    def _check(self) -> str:
        """Compiles the export and, for a new run, compares it with eager PyTorch."""
        check, settings = self._request["check"], self._settings
        with tempfile.TemporaryDirectory(prefix="teson-check-") as scratch:
            folder, obstacle, scope = self._folder, "", "a first batch"
            if "memory" in check:
                batches = self._samples or [self._first_tokens()]
                obstacle = verify.obstacle(self._calls, self._state, settings, check["memory"])
            if obstacle and self._batches is None:
                # One short row, of which all tokens are targets.
                row = batches[0][..., :1, : SHORT_ROW + 1]
                folder, batches = pathlib.Path(scratch), [torch.maximum(row, ~row)]
                scope = f"the first {row.size(-1) - 1} tokens"
                shutil.copy(self._folder / MODEL_FILE, folder)
                with suppress(Unsupported):  # the model may take one shape only
                    calls, _ = self._write_program(folder / "training", batches[0])
                    obstacle = verify.obstacle(calls, self._state, settings, check["memory"])
            if obstacle or "memory" not in check:
                with verify.start_worker(check, self._folder) as worker:
                    worker.finish()
                return obstacle and f"not compared with eager PyTorch, because {obstacle}"
            with verify.start_worker(check, self._folder, folder) as worker:
                if verify.Comparison(self._task, self._state, settings).run(worker, batches):
                    return f"loss and gradients on {scope} match eager PyTorch's"
        return "not compared with eager PyTorch, because the first batches have no targets"

    def _first_tokens(self) -> torch.Tensor:
        check, rows = self._request["check"], self._settings["batch.sequences"]
        if self._packed:
            return torch.tensor([check["tokens"], check["positions"]]).view(2, rows, -1)
        return torch.tensor(check["tokens"]).view(rows, -1)

    def _sample_batches(self) -> tuple[Any, list[Any]]:
        """Returns a training batch, and a validation batch of each shape."""
        settings, batches = self._settings, self._batches
        if batches is None:
            shape = (settings["batch.sequences"], settings["batch.sequence_length"] + 1)
            tokens = torch.zeros((2, *shape) if self._packed else shape, dtype=torch.int64)
            last = tokens[..., : self._request["last_rows"] or None, :]
            validation = [tokens] if last.shape == tokens.shape else [tokens, last]
            return tokens, validation if settings["train.evaluate_batches"] else []
        lanes, steps = settings["batch.lanes"], self._request["first_batches"]
        count = min(SAMPLED_BATCHES, len(steps) * lanes)
        # Each step has other lanes, so this also finds shapes that change from step to step.
        for i in range(count):
            place = (steps[i % len(steps)], i % lanes, i % settings["batch.microbatches"])
            self._samples.append(sample(batches, *place))
        training = _one_shape(iter(self._samples), "batches")
        if not batches.validation_batches:
            return training, []
        indices = range(batches.validation_batches)
        return training, [_one_shape(map(batches.validation, indices), "validation batches")]

    def _write_program(self, stem: pathlib.Path, batch: Any) -> tuple[list[Value], dict[str, Any]]:
        traced = trace(self._task, self._state, batch, self._settings)
        calls = traced.program.live(traced.loss)
        with replacing(stem.with_suffix(".bin")) as constants:
            program = {
                "format": FORMAT,
                "batch": signature(batch),
                "batch_bytes": offsets_of(tensors_of(batch))[-1],
                "loss": encode(calls, constants),
                "count": encode(traced.program.needed_for([traced.count]), constants),
            }
        write_json(stem.with_suffix(".json"), program)
        forward, backward = count_flops(calls)
        return calls, {
            "packed": self._packed,
            "batch_size": self._task.batch_size(batch),
            "recomputes": traced.recomputes,
            "forward_flops": forward,
            "backward_flops": backward,
        }


def _unchanged(before: list[dict[str, Any]], now: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """A resumed run reads its frozen weights where it first found them."""
    for old, new in zip([*before, {}], [*now, {}]):
        name = new.get("name") or old.get("name")
        if any(old.get(key) != new.get(key) for key in ("name", "kind", "shape")):
            raise InputError(
                f"the model's parameters have changed since the run began, first {name}; "
                "restore its code, or start another run (--run-dir)"
            )
    return before


def prepare(request: dict[str, Any]) -> dict[str, Any]:
    with users_errors():
        return _Exporter(request).run()
