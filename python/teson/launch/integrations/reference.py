"""Runs the script under plain `python` for `teson launch --check`, and compares its gradients.

This process has no controller, no census and no Trainer mixins. The script only gets the batches
and seeds of a worker. The verdict goes to standard output, and all other output to standard error.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import random
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
import torch

from teson.common.imports import AfterImport
from teson.launch import current
from teson.launch.compat import TRAINER, Original
from teson.launch.files import programs, read_only
from teson.launch.runtime import gpu_choice, randomness
from teson.launch.state.values import digest
from teson.launch.step.gradients.flat import norm_of_gradients

from .imports import adapt_writers
from .torch import adapt_saving
from .transformers import batch, check, data, trackers

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers import Trainer

# A worker sums gradients in another order, and training amplifies the rounding differences.
_TOLERANCE = 0.002
_TOLERANCE_16_BITS = 0.02


class _Comparison:
    """Compares each step with the same step of the check's run on one worker, from `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last_step = len((folder / "metrics.jsonl").read_text().splitlines())
        self._verdict = os.dup(1)
        self._tolerance = _TOLERANCE
        self._draws = False  # whether the script has drawn random numbers whose seeds may differ
        os.dup2(2, 1)
        torch.nn.modules.module.register_module_forward_hook(self._note_precision)

    def _note_precision(self, _module: object, _inputs: object, output: object) -> None:
        if getattr(output, "dtype", None) in (torch.bfloat16, torch.float16):
            self._tolerance = _TOLERANCE_16_BITS

    def noting_draws(self, function: Original, /, *arguments: object, **keywords: object) -> object:
        """Calls a part of a Trainer, and notes whether that part draws random numbers."""
        before = digest(randomness.get_state())
        result = function(*arguments, **keywords)
        self._draws |= digest(randomness.get_state()) != before
        return result

    def end_step(self, parameters: Iterable[torch.Tensor]) -> None:
        """Ends the process at the first difference, or at the last step."""
        workers = current.runner().workers
        workers.step += 1
        parameters = list(parameters)
        self._note_precision(None, None, min(parameters, key=torch.Tensor.element_size))
        norm = norm_of_gradients(parameters)
        found = float((self._folder / f"norm-{workers.step}").read_text())
        if math.isfinite(found + norm) and not math.isclose(found, norm, rel_tol=self._tolerance):
            text = f"in step {workers.step}: its gradient norm is {norm:g}, not {found:g}"
            if self._draws:
                text = f"differs {text}. It may draw other random numbers, so that proves nothing"
            else:
                text = f"DIFFERS {text}"  # That word fails the check.
        elif workers.step < self._last_step:
            return
        else:
            text = f"has the same gradient norms up to step {workers.step}"
        os.write(self._verdict, text.encode())
        os._exit(0)


def prepare(folder: Path) -> Any:
    """Sets this process up to compare itself with a run, and returns the script's command.

    `folder` holds the check's run on one worker."""
    settings = json.loads((folder / "settings.json").read_text())
    comparison = _Comparison(folder)

    programs.Programs(str(folder), print)
    read_only.CheckedFiles(str(folder))
    adapt_writers(is_sharded=False)
    adapt_saving()

    # A Trainer would use all GPUs that it sees.
    gpu_choice.show_first_gpu(settings["train.device"])
    os.environ["WANDB_MODE"] = "disabled"
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(settings["train.seed"])
    runner = current.runner()

    def plain_loop(function: Callable[[int], object], items: list[Any], *_: object) -> list[object]:
        """Replaces the step of `job.accumulate` by a plain loop, which shares none of its bugs."""
        values = []
        for number in range(len(items)):
            with runner.locally(number):
                values.append(function(number))
        comparison.end_step(runner.registry.trainable())
        return values

    vars(runner)["step"] = plain_loop
    AfterImport({"transformers.trainer": lambda _: _observe_trainers(settings, comparison)})
    return settings["script.command"]


def _observe_trainers(settings: dict[str, Any], comparison: _Comparison) -> None:
    """Gives each Trainer a worker's batches and seeds, and compares the gradient norms."""
    runner = current.runner()
    places = []  # the loop positions of the trainings so far
    TRAINER.replace("transformers.trainer:Trainer.init_hf_repo", lambda *_, **__: None)
    TRAINER.wrap("transformers.trainer:CallbackHandler.call_event")(comparison.noting_draws)

    @TRAINER.wrap("transformers.trainer:Trainer.__init__")
    def initialize(
        original: Original, trainer: Any, *arguments: object, **keywords: object
    ) -> None:
        original(trainer, *arguments, **keywords)
        callbacks = trainer.callback_handler.callbacks
        callbacks[:] = itertools.filterfalse(trackers.is_tracker, callbacks)
        check.prepare_check(trainer, f"{settings['run_dir']}-python")

        # The global batch must be that of the checked run.
        batch.scale_batch(trainer.args, settings["script.lanes"])
        workers = int(os.environ["TESON_CHECK"])
        if trainer.args.gradient_accumulation_steps < workers:
            batch.scale_batch(trainer.args, workers)

        compute = trainer.training_step
        microbatch = 0

        def training_step(model: torch.nn.Module, *others: object) -> object:
            nonlocal microbatch
            with runner.locally(microbatch):
                loss = comparison.noting_draws(compute, model, *others)
            microbatch += 1
            if trainer.accelerator.sync_gradients:
                microbatch = 0
                comparison.end_step(model.parameters())
            return loss

        trainer.training_step = training_step

    @TRAINER.wrap("transformers.trainer:Trainer._run_epoch")
    def run_epoch(
        original: Original, trainer: Trainer, train_dataloader: DataLoader[object], **keywords: Any
    ) -> None:
        position = runner.script.position
        if keywords["epoch"] == keywords["epochs_trained"]:  # A worker opens a loop for a training.
            places.append(position.place())
            position.frames[-1].loops += 1
        loader = data.seed_batches(train_dataloader, keywords["epoch"], places[-1])
        original(trainer, train_dataloader=loader, **keywords)
