"""For `teson launch --check`: runs the script under plain `python`, and compares its gradients.

This process has no controller, no census and no Trainer of ours. The script only gets the batches
and seeds of a worker. The verdict goes to standard output, and all else to standard error.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import random
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
import torch

from teson.common.imports import AfterImport
from teson.launch import current
from teson.launch.compat import TRAINER, Original

from .transformers import batch, check, data, trackers

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers import Trainer

# The sums have another order, and plain Python rounds those of 16-bit weights to 16 bits.
_TOLERANCE = 0.02


def prepare(folder: Path) -> Any:
    """Sets this process up to compare itself with a run, and returns the script's command.

    `folder` holds the check's run on one worker."""
    settings = json.loads((folder / "settings.json").read_text())
    records = list(map(json.loads, (folder / "metrics.jsonl").open()))
    verdict = os.dup(1)
    os.dup2(2, 1)

    def compare(norm: float) -> None:
        """Ends the process at the first difference, or at the last step."""
        record = records.pop(0)
        found = record["gradient_norm"]  # None if it has overflowed
        if found is not None and not math.isclose(found, norm, rel_tol=_TOLERANCE):
            text = (
                f"DIFFERS in step {record['step']}: its gradient norm is {norm:g}, not {found:g}. "
                "That is expected only if a Trainer or callback samples between microbatches, as "
                "GRPO does, or with spectral norm or 16-bit weights"
            )
        elif records:
            return
        else:
            text = f"has the same gradient norms up to step {record['step']}"
        os.write(verdict, text.encode())
        os._exit(0)

    # A Trainer would use all GPUs that it sees.
    gpus = os.getenv("CUDA_VISIBLE_DEVICES", "0") if settings["train.device"] == "cuda" else ""
    os.environ.update(CUDA_VISIBLE_DEVICES=gpus.split(",")[0], WANDB_MODE="disabled")
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(settings["train.seed"])
    current.runner().workers.on_gradient_norm = compare  # type: ignore[method-assign]
    AfterImport({"transformers.trainer": lambda _: _observe_trainers(settings)})
    return settings["script.command"]


def _observe_trainers(settings: dict[str, Any]) -> None:
    """Gives each Trainer a worker's batches and seeds, and has it report its gradient norms."""
    runner = current.runner()
    TRAINER.replace("transformers.trainer:Trainer.init_hf_repo", lambda *_, **__: None)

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
                loss = compute(model, *others)
            microbatch += 1
            if trainer.accelerator.sync_gradients:
                microbatch = 0
                runner.workers.step += 1
                # With an infinite limit, this only measures the norm.
                norm = torch.nn.utils.clip_grad_norm_(model.parameters(), math.inf)
                runner.workers.on_gradient_norm(float(norm))
            return loss

        trainer.training_step = training_step

    @TRAINER.wrap("transformers.trainer:Trainer._run_epoch")
    def run_epoch(
        original: Original, trainer: Trainer, train_dataloader: DataLoader[object], **keywords: Any
    ) -> None:
        loader = data.seed_batches(train_dataloader, keywords["epoch"], is_joining=False)
        original(trainer, train_dataloader=loader, **keywords)
