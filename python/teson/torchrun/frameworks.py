"""Adapts Lightning, torchtitan and Megatron-LM. transformers and torchft have files of their own.

An adapter makes its framework resume from its own checkpoints, and save on request. Lightning is
never asked to save, since it repeats an epoch's data after a save within that epoch. A *stage* is
one call of a framework's training loop, of which a script may make several.
"""

from __future__ import annotations

import functools
import inspect
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from teson.common.dependency import Original
from teson.common.file_events import muted
from teson.torchrun import messages, patches, writers
from teson.torchrun.checkpoints import usable_checkpoints
from teson.torchrun.link import Claim, Link
from teson.torchrun.messages import Topic
from teson.torchrun.repetition import Work, is_left_alone, is_other_work
from teson.torchrun.saves import Saves
from teson.torchrun.sigterm import defer_sigterm
from teson.torchrun.snapshots import titan as titan_snapshots
from teson.torchrun.snapshots.compile_caches import CompileCaches


def begin_stage(saves: Saves) -> list[str]:
    """Begins the next stage, and returns the paths that it has saved in earlier attempts."""
    saves.stage += 1
    saves.link.send(messages.StageBegan())
    own = [each for each in saves.link.job.past["saves"] if each["stage"] == saves.stage]
    return [path for save in own for path in save["paths"]]


def end_stage(saves: Saves) -> None:
    """A restart runs the code after the stage again, so the last checkpoint is complete."""
    saves.link.guarded(saves.steps.continuation.on_place, f"end {saves.stage}", int, True)
    saves.link.send(messages.Saved(saves.steps.count))
    saves.link.send(messages.StageEnded(saves.stage))


def choose(link: Link, candidates: list[str]) -> str | None:
    """Returns the first candidate and reports it, or None if the user has given --resume."""
    if not candidates or link.job.options["resume"]:
        return None
    if link.rank == 0:
        link.send(messages.Chose(paths=candidates[:1], has_earlier=len(candidates) > 1))
    return candidates[0]


def offer_saves(link: Link, by_script: bool = False) -> None:
    """Tells the controller that this rank can save on request, also at a preemption."""
    link.guarded(link.join, Claim.TRAINS)
    # A script that restores the default after a handler of its own removes our handler too.
    link.on_boundary = functools.partial(link.guarded, defer_sigterm, link)
    link.on_boundary()
    link.offer = messages.CanSave(by_script)
    link.send(link.offer)


def withdraw_saves(link: Link) -> None:
    link.offer = None
    link.send(messages.CannotSave())


@muted()
def _choose_for_lightning(saves: Saves, trainer: Any, named: object) -> str | None:
    """Returns the checkpoint for `fit`. There is no process group yet, so each rank chooses."""
    link = saves.link
    found = [path for path in begin_stage(saves) if path.endswith(".ckpt")]
    candidates = usable_checkpoints(found, link.job.past, saves.stage)
    path = os.path.realpath(str(named)) if named else ""
    is_newest = named == "last" or any(path in save["paths"] for save in link.job.past["saves"][:1])
    work = Work(
        settings={"max_steps": trainer.max_steps, "max_epochs": trainer.max_epochs},
        output=getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir,
        checkpoint=path,
        resumes_by_itself=is_newest,
    )
    if is_other_work(link, saves.stage, work) or is_left_alone(link.job.past, work):
        return None
    return choose(link, candidates)


def _adapt_lightning(saves: Saves, module: Any) -> None:
    @patches.LIGHTNING.wrap(f"{module.__name__}:Trainer.fit")
    def fit(plain_fit: Original, self: Any, *args: Any, **keywords: Any) -> Any:
        call = inspect.signature(plain_fit).bind(self, *args, **keywords)
        named = call.arguments.get("ckpt_path")
        if newest := saves.link.guarded(_choose_for_lightning, saves, self, named):
            call.arguments["ckpt_path"] = newest
        result = plain_fit(*call.args, **call.kwargs)
        end_stage(saves)
        return result

    @patches.LIGHTNING.wrap(f"{module.__name__}:Trainer.save_checkpoint")
    def save_checkpoint(
        plain_save: Original, self: Any, filepath: Any, *args: Any, **keywords: Any
    ) -> None:
        saves.ignores_writes = bool(args[0] if args else keywords.get("weights_only"))
        try:
            with writers.writing(saves, filepath):
                plain_save(self, filepath, *args, **keywords)
        finally:
            saves.ignores_writes = False


def _let_lightning_launch(saves: Saves, module: Any) -> None:
    """Lets Lightning start its own ranks, as in `teson torchrun --no-python python train.py`.

    Lightning would refuse to if it found torchrun's variables for a world of one rank.
    """
    connector = "_Connector" if ".fabric." in module.__name__ else "_AcceleratorConnector"

    @patches.LIGHTNING.wrap(f"{module.__name__}:{connector}._choose_and_init_cluster_environment")
    def choose_environment(plain: Original, self: Any) -> Any:
        if len(self._parallel_devices) > 1 and os.environ.get("WORLD_SIZE") == "1":
            for name in ("TORCHELASTIC_RUN_ID", "RANK", "LOCAL_RANK", "WORLD_SIZE"):
                os.environ.pop(name, None)
        return plain(self)


def _adapt_titan(saves: Saves, module: Any) -> None:
    """Adds saves on request and snapshots. torchtitan finds its newest checkpoint by itself."""
    manager = getattr(module, "BaseCheckpointManager", None) or module.CheckpointManager
    if manager.__module__ != module.__name__:  # This module only re-exports the class.
        return
    owner = f"{module.__name__}:{manager.__name__}"
    plain_should_save = manager._should_save
    is_offered = is_requested = False

    @patches.TITAN.wrap(f"{owner}.save")
    def save(plain_save: Original, self: Any, *args: Any, **keywords: Any) -> Any:
        nonlocal is_offered, is_requested
        if not is_offered and plain_should_save(self, 0, True):  # Checkpoints may be disabled.
            is_offered = True
            offer_saves(saves.link)
        is_requested = saves.link.should_save()
        result = plain_save(self, *args, **keywords)
        if is_requested:
            saves.link.send(messages.Saved(step=saves.steps.count))
        return result

    @patches.TITAN.wrap(f"{owner}._should_save")
    def should_save(plain: Original, *args: Any, **keywords: Any) -> Any:
        return is_requested or plain(*args, **keywords)

    _ignore_titans_positions(saves, module)
    titan_snapshots.adapt(saves, owner)


def _ignore_titans_positions(saves: Saves, module: Any) -> None:
    """Ignores the data loader's state, which torchtitan saves at every step under torchft."""

    def save_position(plain: Original, self: Any, *args: Any, **keywords: Any) -> None:
        with saves.ignoring_writes():
            plain(self, *args, **keywords)

    for name, manager in inspect.getmembers(module, inspect.isclass):
        if manager.__module__ == module.__name__ and "_ft_save" in vars(manager):
            patches.TITAN.wrap(f"{module.__name__}:{name}._ft_save")(save_position)


def _adapt_megatron(saves: Saves, module: Any) -> None:
    """Adds saves on request. Megatron-LM finds its newest checkpoint by itself.

    It keeps every persistent checkpoint, and loads non-persistent ones only if their type is set.
    So the timer asks only if that type is "global": local checkpoints are lost with their node.
    It loads a global one as "torch_dist", whatever format it has written.
    """
    if not hasattr(module, "checkpoint_and_decide_exit"):  # This is older than Megatron Core 0.10.
        saves.link.warn(
            Topic.COST,
            "this Megatron-LM has no checkpoint_and_decide_exit, so it cannot save on request",
        )
        return
    link = saves.link
    saved_iteration = None
    options = module.get_args

    def is_non_persistent() -> bool:
        kind = options().non_persistent_ckpt_type, options().ckpt_format
        return kind == ("global", "torch_dist")

    @functools.cache  # It runs once: later, an asynchronous save may be in progress.
    def remove_torn_checkpoints() -> None:
        """Removes the folders above the tracker's iteration, which a kill during a save has left.

        Megatron-LM's own cleanup keeps only the highest number, and would delete the complete one.
        """
        folder = options().non_persistent_global_ckpt_dir or f"{options().save}/non_persistent"
        tracker = Path(folder, "latest_checkpointed_iteration.txt")
        complete = int(tracker.read_text()) if tracker.exists() else 0
        for each in Path(folder).glob("iter_*"):
            if int(each.name.removeprefix("iter_")) > complete:
                shutil.rmtree(each, ignore_errors=True)

    @patches.MEGATRON.wrap(f"{module.__name__}:train")
    def train(plain: Original, *args: Any, **keywords: Any) -> Any:
        if options().save and not options().no_save_optim:
            offer_saves(link, by_script=is_non_persistent())
        try:
            return plain(*args, **keywords)
        finally:
            withdraw_saves(link)

    @patches.MEGATRON.wrap(f"{module.__name__}:save_checkpoint_and_time")
    def save(plain: Original, iteration: int, *args: Any, **keywords: Any) -> Any:
        nonlocal saved_iteration
        if not keywords.get("non_persistent_ckpt"):
            saved_iteration = iteration
        elif is_non_persistent():
            saved_iteration = iteration
            if link.rank == 0:
                link.guarded(remove_torn_checkpoints)
        return plain(iteration, *args, **keywords)

    @patches.MEGATRON.wrap(f"{module.__name__}:checkpoint_and_decide_exit")
    def after_step(plain: Original, *args: Any, **keywords: Any) -> Any:
        is_requested = link.should_save()
        should_exit = plain(*args, **keywords)
        if is_requested:
            arguments = inspect.signature(plain).bind(*args, **keywords).arguments
            # An asynchronous save counts only once it is finalized. Until then, a non-persistent
            # save would delete the last complete one.
            module.maybe_finalize_async_save(blocking=True)
            if arguments["iteration"] != saved_iteration:
                module.save_checkpoint_and_time(
                    non_persistent_ckpt=is_non_persistent(), **arguments
                )
                module.maybe_finalize_async_save(blocking=True)
            link.send(messages.Saved(step=saves.steps.count))
        return should_exit


ADAPTERS: dict[str, Callable[[Saves, Any], object]] = {
    "torch._functorch._aot_autograd.autograd_cache": CompileCaches,
    "megatron.training.training": _adapt_megatron,
    "lightning.pytorch.trainer.trainer": _adapt_lightning,
    "pytorch_lightning.trainer.trainer": _adapt_lightning,
    "lightning.fabric.connector": _let_lightning_launch,
    "lightning.pytorch.trainer.connectors.accelerator_connector": _let_lightning_launch,
    "pytorch_lightning.trainer.connectors.accelerator_connector": _let_lightning_launch,
    "torchtitan.components.checkpoint": _adapt_titan,
    "torchtitan.components.checkpointer.base": _adapt_titan,
    "torchtitan.experiments.torchft.checkpoint": _ignore_titans_positions,
}
