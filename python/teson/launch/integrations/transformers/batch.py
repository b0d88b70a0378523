"""Gives a Trainer the global batch size that the same script has under torchrun.

Each Trainer sees a world size of 1, so gradient accumulation is multiplied by `--torchrun-ranks`.
"""

from __future__ import annotations

from typing import Any

from teson.launch import current
from teson.launch.main_process.world_size import dependent_setting
from teson.launch.runtime import process
from teson.launch.runtime.settings import source_files

_SCALED = ("gradient_accumulation_steps", "steps_per_generation", "generation_batch_size")


def scale_batch(args: Any, lanes: int) -> None:
    """Multiplies the `_SCALED` arguments by `lanes`, only once even if trainers share `args`."""
    before = getattr(args, "_teson_lanes", 1)
    args._teson_lanes = max(lanes, before)
    for name in _SCALED:
        if getattr(args, name, None):
            setattr(args, name, getattr(args, name) * (args._teson_lanes // before))


def settle_batch(trainer: Any) -> None:
    """Scales the batch if some of the run's first workers would be idle, and checks the batch."""
    runner = current.runner()
    args = trainer.args
    first = runner.script.first_workers
    given = args.gradient_accumulation_steps
    if given < first:
        scale_batch(args, first)
        print(
            f"teson: gradient_accumulation_steps={given} would leave some of {first} workers idle, "
            f"so this run takes torchrun's batch of {given * first} microbatches"
        )
    count = args.gradient_accumulation_steps
    lanes = getattr(args, "_teson_lanes", 1)
    wanted = -(-runner.workers.items_at_once // (count // lanes))
    runner.check_microbatches(
        count,
        f"gradient_accumulation_steps gives {count}. Start a run with --torchrun-ranks {wanted} "
        "for the larger batch that torchrun would take, or keep the batch and trade "
        "per_device_train_batch_size for accumulation",
    )
    if lanes > 1:
        _stop_at_world_size(lanes, count // lanes)
        _stop_at_shared_negatives(trainer)


def _stop_at_world_size(lanes: int, given: int) -> None:
    files = source_files(process.worker().settings["script.command"]).values()
    if found := dependent_setting(files):
        current.runner().workers.stop_unless_accepted(
            f"{found.place} computes {found.name} from the number of processes, which is 1 here, "
            f"so {lanes} times the batch would not be torchrun's training. Write the value for "
            f"{lanes} processes there, or keep the script's own batch: omit --torchrun-ranks, and "
            f"use at most {given} workers"
        )


def _stop_at_shared_negatives(trainer: Any) -> None:
    """These options of contrastive losses need the other ranks' embeddings."""
    losses = getattr(trainer, "loss", None)
    roots = [trainer.model, *(losses.values() if isinstance(losses, dict) else [losses])]
    for module in (each for root in roots if hasattr(root, "modules") for each in root.modules()):
        for name in ("gather_across_devices", "negatives_cross_device"):
            if vars(module).get(name):
                current.runner().workers.stop_unless_accepted(
                    f"{name} would give {type(module).__name__} only the negatives of one "
                    "microbatch, and not those of all ranks. Switch it off and raise "
                    "per_device_train_batch_size, or use `teson torchrun`"
                )
