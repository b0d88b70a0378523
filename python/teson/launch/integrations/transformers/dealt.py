"""Lets a Trainer's loops run on batches that this worker has not loaded (data/dealing)."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy
import torch

from teson.launch.data.dealing.batches import DeferredBatch
from teson.launch.state.values import on_host
from teson.launch.state.variables import Variable

# The Trainer's loop passes every batch of a step to these methods, on every worker.
TRAINING_METHODS = (
    "_run_epoch get_batch_samples _get_num_items_in_batch _track_num_input_tokens".split()
)
# A batch's `measures` are these four numbers.
COUNT, IS_FLOAT, WORK, TOKENS_SEEN = range(4)


def is_trainers_own(method: Any) -> bool:
    """Whether a bound method is transformers' own, and neither an override nor a wrapper."""
    return bool(getattr(method, "__globals__", {}).get("__name__") == "transformers.trainer")


def main_input_size(trainer: Any, batch: object) -> int:
    """Returns the number of elements of the model's main input, or 0 if the batch lacks that."""
    name = getattr(trainer.model, "main_input_name", "input_ids")
    ids = batch.get(name) if isinstance(batch, Mapping) else None
    return ids.numel() if isinstance(ids, torch.Tensor) else 0


def measure(trainer: Any, has_linear_flops: bool, batch: Any) -> Sequence[float]:
    """Returns what the Trainer's loop wants to know of a batch. Only its owner can tell."""
    count = trainer._get_num_items_in_batch([batch], torch.device("cpu"))
    seen = trainer.state.num_input_tokens_seen
    trainer._track_num_input_tokens(batch)
    added = trainer.state.num_input_tokens_seen - seen
    trainer.state.num_input_tokens_seen = seen
    return (
        math.nan if count is None else float(count),
        torch.is_tensor(count) and count.is_floating_point(),
        main_input_size(trainer, batch) if has_linear_flops else trainer.floating_point_ops(batch),
        added,
    )


def count_items(batches: list[DeferredBatch], device: torch.device) -> torch.Tensor | None:
    """Returns a step's `num_items_in_batch`, as the Trainer would count it in the batches."""
    total = sum(each.measures[COUNT] for each in batches)
    if math.isnan(total):
        return None
    count = torch.tensor(total if batches[0].measures[IS_FLOAT] else int(total))
    return count.to(device, non_blocking=True)


class Microbatches(list[DeferredBatch]):
    """A step's batches, as the Trainer's loop gets them.

    The loop's first call of `training_step` computes all batches, and the later iterations only
    add up the losses and some counts. With hundreds of workers that takes longer than the worker's
    own pass, so this list does the adding itself, and yields only the first and the last batch."""

    def __init__(self, batches: list[DeferredBatch], trainer: Any) -> None:
        super().__init__(batches)
        self._trainer = trainer

    def __iter__(self) -> Iterator[DeferredBatch]:
        first, *middle, last = self[:]
        yield first
        # The loop tells the start and the end of a step by its own count of batches.
        step = Variable("step", None, sys._getframe(1), "step")
        if self._ends_step(step.read()) and self._add_losses(len(middle)):
            self._add_counts(middle)
            step.assign(step.read() + len(middle))
        else:
            yield from middle
        yield last

    def _ends_step(self, step: int | None) -> bool:
        """Whether the loop is at the first of a whole step's batches, by its variable `step`."""
        run = self._trainer._teson
        is_whole = len(self) == self._trainer.args.gradient_accumulation_steps
        first: int = run.batches - len(self)
        return is_whole and step == first and first % len(self) == 0

    def _add_losses(self, count: int) -> bool:
        """Adds the next losses with the loop's rounding. Returns False if the loop must do that."""
        total = self._trainer._tr_loss
        losses = self._trainer._teson.losses
        added = [total, *losses.peek(count)]
        if not all(_is_like(total, each) for each in added) or total.dtype != torch.float32:
            return False
        values = on_host(torch.stack(added)).numpy()
        if not numpy.isfinite(values).all():
            return False
        total.fill_(float(numpy.add.accumulate(values)[-1]))
        losses.skip(count)
        return True

    def _add_counts(self, batches: list[DeferredBatch]) -> None:
        trainer = self._trainer
        flops = trainer.current_flos
        factor = trainer._teson_flops_per_work()
        for each in batches:
            flops += float(factor * each.measures[WORK])
        trainer.current_flos = flops
        seen = sum(each.measures[TOKENS_SEEN] for each in batches)
        trainer.state.num_input_tokens_seen += int(seen)


def _is_like(total: torch.Tensor, loss: object) -> bool:
    return type(loss) is torch.Tensor and loss.dtype == total.dtype and not loss.ndim
