"""Adapts Accelerate to `teson launch`, for scripts that write their own loop with Accelerate.

Each worker's Accelerator sees a world size of 1. ranks.py adapts the Accelerator's main-process
guards, and data/accelerators.py counts its microbatches.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import torch

from teson.launch import FilePath, current
from teson.launch.compat import ACCELERATOR, Original
from teson.launch.data import accelerators
from teson.launch.data.loaders import journal_of
from teson.launch.main_process import turns
from teson.launch.runtime import process
from teson.launch.runtime.call_site import caller, is_adapted
from teson.launch.state.variables import Variable

from . import trackers
from .parallelism import translate_parallelism_config


def adapt() -> None:
    """Patches Accelerator, at the end of the import of `accelerate.accelerator`."""
    wrappers: dict[str, Original] = {
        "__init__": _initialize,
        "prepare_data_loader": _prepare_loader,
        "prepare_optimizer": _prepare_optimizer,
        "init_trackers": _init_trackers,
        "save_state": _save_state,
        **dict.fromkeys(("save", "save_model", "end_training"), turns.on_main),
    }
    for name, wrapper in wrappers.items():
        ACCELERATOR.wrap(f"accelerate.accelerator:Accelerator.{name}")(wrapper)


def _initialize(original: Original, accelerator: Any, *others: object, **keywords: object) -> None:
    translate_parallelism_config(keywords.pop("parallelism_config", None))
    original(accelerator, *others, **keywords)
    if not is_adapted(caller()) and process.is_main_thread() and not current.runner().is_local:
        accelerators.own[repr(turns.key_of("Accelerator"))] = accelerator


def _prepare_loader(
    original: Original, accelerator: Any, *others: object, **keywords: object
) -> object:
    """Adds a prepared loader's epoch counter, which seeds its sampler, to the loader's journal."""
    loader = original(accelerator, *others, **keywords)
    base: Any = getattr(loader, "base_dataloader", loader)
    journal = journal_of(base)
    if journal and accelerator in accelerators.own.values():
        journal.pipeline.counters["iteration"] = Variable("", 0, vars(loader), "iteration")
    return loader


def _prepare_optimizer(
    original: Original, accelerator: Any, *others: object, **keywords: object
) -> object:
    """Initializes the GradScaler, since a worker without a microbatch never calls `scale`."""
    if accelerator.scaler:
        accelerator.scaler.scale(torch.zeros((), device=accelerator.device))
    return original(accelerator, *others, **keywords)


def _init_trackers(
    original: Original,
    accelerator: Any,
    project_name: str,
    config: object = None,
    *others: object,
    **keywords: object,
) -> None:
    """Opens the trackers on all workers, since any worker may lead. Only the main process logs."""
    with turns.going_first(per_host=False), trackers.opening_everywhere():
        original(accelerator, project_name, None, *others, **keywords)
    for tracker in accelerator.trackers if config is not None else ():
        turns.on_main(tracker.store_init_configuration, config)


def _save_state(
    original: Original,
    accelerator: Any,
    output_dir: FilePath | None = None,
    *others: object,
    **keywords: object,
) -> object:
    """Saves on the main process. With automatic names, the other workers get None."""
    project = accelerator.project_configuration
    if project.automatic_checkpoint_naming:
        # An earlier leader may have saved checkpoints, and Accelerate refuses to overwrite them.
        names = " ".join(map(os.path.basename, Path(project.project_dir).glob("checkpoints/*")))
        following = (int(number) + 1 for number in re.findall(r"checkpoint_(\d+)", names))
        project.iteration = max([project.iteration, *following])
        output_dir = None
    saved = turns.on_main(original, accelerator, output_dir, *others, **keywords)
    return saved or (output_dir and Path(output_dir))
