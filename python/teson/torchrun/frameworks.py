"""Makes frameworks resume from their own checkpoints, and save on request where that is exact.
Lightning is never asked, since it repeats an epoch's data after a save within it."""

from __future__ import annotations

import functools
import glob
import importlib
import inspect
import os
import signal
import threading
from typing import Any

from teson.torchrun import writes
from teson.torchrun.channel import Message
from teson.torchrun.checkpoints import newest_complete
from teson.torchrun.probe import Probe


def _begin_stage(probe: Probe) -> list[Message]:
    """Returns the saves of this call of the training loop, unless --resume takes its place."""
    probe.stage += 1
    job = probe.link.job
    return (
        [] if job["options"]["resume"] else [s for s in job["saves"] if s["stage"] == probe.stage]
    )


def _offer_saves(probe: Probe) -> None:
    """A scheduler may send SIGTERM to every process, and the ranks must live to save."""

    def ignore(*_: Any) -> None:
        if probe.link.is_forked:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)

    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, ignore)
        probe.link.send("ignores_sigterm")
    probe.link.send("can_save")


def _adapt_trainer(probe: Probe, module: Any) -> None:
    plain, link = module.Trainer.train, probe.link
    base: Any = importlib.import_module("transformers.trainer_callback").TrainerCallback

    class SaveOnRequest(base):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_save |= link.should_save()

        def on_save(self, *_: Any, **__: Any) -> None:
            link.send("saved", step=probe.steps)

    @functools.wraps(plain)
    def train(self: Any, resume_from_checkpoint: Any = None, *args: Any, **keywords: Any) -> Any:
        found = glob.glob(os.path.join(glob.escape(str(self.args.output_dir)), "checkpoint-*"))
        newest = newest_complete(found, _begin_stage(probe))
        if not getattr(self.args, "save_only_model", False):
            _offer_saves(probe)
        self.add_callback(SaveOnRequest)
        try:
            return plain(self, newest or resume_from_checkpoint, *args, **keywords)
        finally:
            self.remove_callback(SaveOnRequest)
            link.send("cannot_save")

    module.Trainer.train = train


def _adapt_lightning(probe: Probe, module: Any) -> None:
    plain_fit, plain_save = module.Trainer.fit, module.Trainer.save_checkpoint

    @functools.wraps(plain_fit)
    def fit(*args: Any, **keywords: Any) -> Any:
        call, saves = inspect.signature(plain_fit).bind(*args, **keywords), _begin_stage(probe)
        found = [path for save in saves for path in save["paths"] if path.endswith(".ckpt")]
        if newest := newest_complete(found, saves):
            call.arguments["ckpt_path"] = newest
        return plain_fit(*call.args, **call.kwargs)

    @functools.wraps(plain_save)
    def save_checkpoint(self: Any, filepath: Any, *args: Any, **keywords: Any) -> None:
        weights_only = args[0] if args else keywords.get("weights_only")
        end = writes.begin(probe, None if weights_only else filepath)
        plain_save(self, filepath, *args, **keywords)
        end()

    module.Trainer.fit, module.Trainer.save_checkpoint = fit, save_checkpoint


def _adapt_titan(probe: Probe, module: Any) -> None:
    """It finds its newest complete checkpoint by itself."""
    manager = module.CheckpointManager
    plain_save, plain_should_save = manager.save, manager._should_save
    is_offered = is_requested = False

    @functools.wraps(plain_save)
    def save(self: Any, *args: Any, **keywords: Any) -> Any:
        nonlocal is_offered, is_requested
        if not is_offered and plain_should_save(self, 0, True):  # Checkpoints may be disabled.
            is_offered = True
            _offer_saves(probe)
        is_requested = probe.link.should_save()
        result = plain_save(self, *args, **keywords)
        if is_requested:
            probe.link.send("saved", step=probe.steps)
        return result

    def save_position(*args: Any, **keywords: Any) -> None:
        """With torchft it saves the data loader at every step, which makes no checkpoint."""
        probe.ignores_writes = True
        try:
            plain_ft_save(*args, **keywords)
        finally:
            probe.ignores_writes = False

    plain_ft_save: Any = getattr(manager, "_ft_save", None)
    manager.save, manager._ft_save = save, save_position
    manager._should_save = lambda *args, **keywords: (
        is_requested or plain_should_save(*args, **keywords)
    )


def _adapt_torchft(probe: Probe, module: Any) -> None:
    manager, job = module.Manager, probe.link.job
    plain_init, plain_should_commit = manager.__init__, manager.should_commit

    @functools.cache
    def host_store() -> Any:
        """It expects the store of torchrun's agent, even without init_process_group."""
        shared = {"is_master": True, "multi_tenant": True, "wait_for_workers": False}
        return module.TCPStore(job["address"], job["port"], **shared)

    @functools.wraps(plain_init)
    def init(*args: Any, **keywords: Any) -> None:
        probe.has_manager = True
        if job["rank"] == 0:
            probe.guarded(host_store)
        plain_init(*args, **keywords)

    @functools.wraps(plain_should_commit)
    def should_commit(self: Any, *args: Any, **keywords: Any) -> Any:
        if commits := plain_should_commit(self, *args, **keywords):
            probe.guarded(probe.on_torchft_commit, self.current_step())
        return commits

    manager.__init__ = init
    if job["options"]["replicas"]:
        manager.should_commit = should_commit


ADAPTERS = {
    "torchft.manager": _adapt_torchft,
    "transformers.trainer": _adapt_trainer,
    "lightning.pytorch.trainer.trainer": _adapt_lightning,
    "pytorch_lightning.trainer.trainer": _adapt_lightning,
    "torchtitan.components.checkpoint": _adapt_titan,
}
