"""Makes frameworks resume from their own checkpoints, and save on request where that is exact.
Lightning is never asked, since it repeats an epoch's data after a save within it."""

from __future__ import annotations

import functools
import inspect
import os
import signal
import threading
from typing import Any

from teson.torchrun import writers
from teson.torchrun.checkpoints import usable_checkpoints
from teson.torchrun.link import Claim, Link
from teson.torchrun.messages import Local, NodeReport, RankReport
from teson.torchrun.saves import Saves
from teson.torchrun.snapshots import titan as titan_snapshots


def begin_stage(saves: Saves) -> list[str]:
    """Returns the paths that this call of the training loop has saved in earlier attempts."""
    saves.stage += 1
    own = [each for each in saves.link.job["saves"] if each["stage"] == saves.stage]
    return [path for save in own for path in save["paths"]]


def choose(link: Link, candidates: list[str]) -> str | None:
    """Returns the first one, unless --resume takes the place of this choice."""
    if not candidates or link.job["options"]["resume"]:
        return None
    link.send(NodeReport.CHOSE, paths=candidates[:1], has_earlier=len(candidates) > 1)
    return candidates[0]


def offer_saves(link: Link) -> None:
    """A scheduler may send SIGTERM to every process, and the ranks must live to save."""

    def ignore(*_: Any) -> None:
        if link.is_forked:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)

    link.guarded(link.join, Claim.TRAINS)
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, ignore)
        link.send(Local.IGNORES_SIGTERM)
    link.send(RankReport.CAN_SAVE)


def _adapt_lightning(saves: Saves, module: Any) -> None:
    plain_fit = module.Trainer.fit
    plain_save = module.Trainer.save_checkpoint

    @functools.wraps(plain_fit)
    def fit(*args: Any, **keywords: Any) -> Any:
        call = inspect.signature(plain_fit).bind(*args, **keywords)
        found = [path for path in begin_stage(saves) if path.endswith(".ckpt")]
        if newest := choose(saves.link, usable_checkpoints(found, saves.link.job, saves.stage)):
            call.arguments["ckpt_path"] = newest
        return plain_fit(*call.args, **call.kwargs)

    @functools.wraps(plain_save)
    def save_checkpoint(self: Any, filepath: Any, *args: Any, **keywords: Any) -> None:
        saves.ignores_writes = bool(args[0] if args else keywords.get("weights_only"))
        try:
            with writers.writing(saves, filepath):
                plain_save(self, filepath, *args, **keywords)
        finally:
            saves.ignores_writes = False

    module.Trainer.fit = fit
    module.Trainer.save_checkpoint = save_checkpoint


def _let_lightning_launch(saves: Saves, module: Any) -> None:
    """With torchrun's variables for one rank, it would refuse to start its own on more devices."""
    connector = getattr(module, "_AcceleratorConnector", None) or module._Connector
    plain = connector._choose_and_init_cluster_environment

    def choose_environment(self: Any) -> Any:
        if len(self._parallel_devices) > 1 and os.environ.get("WORLD_SIZE") == "1":
            for name in ("TORCHELASTIC_RUN_ID", "RANK", "LOCAL_RANK", "WORLD_SIZE"):
                os.environ.pop(name, None)
        return plain(self)

    connector._choose_and_init_cluster_environment = choose_environment


def _adapt_titan(saves: Saves, module: Any) -> None:
    """It finds its newest complete checkpoint by itself."""
    manager = getattr(module, "BaseCheckpointManager", None) or module.CheckpointManager
    if manager.__module__ != module.__name__:  # an earlier release's name for it
        return
    plain_save = manager.save
    plain_should_save = manager._should_save
    is_offered = is_requested = False

    @functools.wraps(plain_save)
    def save(self: Any, *args: Any, **keywords: Any) -> Any:
        nonlocal is_offered, is_requested
        if not is_offered and plain_should_save(self, 0, True):  # Checkpoints may be disabled.
            is_offered = True
            offer_saves(saves.link)
        is_requested = saves.link.should_save()
        result = plain_save(self, *args, **keywords)
        if is_requested:
            saves.link.send(RankReport.SAVED, step=saves.steps.count)
        return result

    manager.save = save
    manager._should_save = lambda *args, **keywords: (
        is_requested or plain_should_save(*args, **keywords)
    )
    _ignore_titans_positions(saves, module)
    titan_snapshots.adapt(saves, manager)


def _ignore_titans_positions(saves: Saves, module: Any) -> None:
    """With torchft it saves the data loader at every step, which makes no checkpoint."""

    def save_position(self: Any, plain: Any, *args: Any, **keywords: Any) -> None:
        saves.ignores_writes = True
        try:
            plain(self, *args, **keywords)
        finally:
            saves.ignores_writes = False

    manager: Any
    for _, manager in inspect.getmembers(module, inspect.isclass):
        if plain := vars(manager).get("_ft_save"):
            manager._ft_save = functools.partialmethod(save_position, plain)


def _adapt_torchft(saves: Saves, module: Any) -> None:
    manager, job = module.Manager, saves.link.job
    plain_init, plain_should_commit = manager.__init__, manager.should_commit

    @functools.cache
    def host_store() -> Any:
        """It expects the store of torchrun's agent, even without init_process_group."""
        shared = {"is_master": True, "multi_tenant": True, "wait_for_workers": False}
        return module.TCPStore(job["address"], job["port"], **shared)

    @functools.wraps(plain_init)
    def init(*args: Any, **keywords: Any) -> None:
        saves.steps.has_manager = True
        if job["rank"] == 0:
            saves.link.guarded(host_store)
        plain_init(*args, **keywords)

    @functools.wraps(plain_should_commit)
    def should_commit(self: Any, *args: Any, **keywords: Any) -> Any:
        if commits := plain_should_commit(self, *args, **keywords):
            saves.link.guarded(saves.steps.on_torchft_commit, self.current_step())
        else:
            saves.link.guarded(saves.steps.on_torchft_abort, self.errored())
        return commits

    manager.__init__ = init
    if job["options"]["replicas"]:
        manager.should_commit = should_commit


def _let_torchft_survive(saves: Saves, module: Any) -> None:
    """After a failed all-reduce, the communication hook of torchft 0.2 has no future to return,
    and raises. So a group that dies in mid-step would take all the others with it."""
    if not saves.link.job["options"]["replicas"]:
        return
    plain_hook = module.DistributedDataParallel._comm_hook

    @functools.wraps(plain_hook)
    def hook(state: Any, bucket: Any) -> Any:
        try:
            return plain_hook(state, bucket)
        except (AssertionError, AttributeError):  # The step's later buckets raise the second.
            if not state.errored():
                raise
        # The manager knows of the error, and will not commit these gradients.
        future = module.torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    module.DistributedDataParallel._comm_hook = staticmethod(hook)


ADAPTERS = {
    "torchft.ddp": _let_torchft_survive,
    "torchft.manager": _adapt_torchft,
    "lightning.pytorch.trainer.trainer": _adapt_lightning,
    "pytorch_lightning.trainer.trainer": _adapt_lightning,
    "lightning.fabric.connector": _let_lightning_launch,
    "lightning.pytorch.trainer.connectors.accelerator_connector": _let_lightning_launch,
    "pytorch_lightning.trainer.connectors.accelerator_connector": _let_lightning_launch,
    "torchtitan.components.checkpoint": _adapt_titan,
    "torchtitan.components.checkpointer.base": _adapt_titan,
    "torchtitan.experiments.torchft.checkpoint": _ignore_titans_positions,
}
