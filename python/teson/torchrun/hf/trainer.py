"""Makes transformers' Trainer resume from its newest checkpoint, and save on request."""

from __future__ import annotations

import contextlib
import json
import warnings
from typing import TYPE_CHECKING, Any

from teson.common.dependency import Original
from teson.torchrun import messages, patches
from teson.torchrun.frameworks import begin_stage, end_stage, offer_saves, withdraw_saves
from teson.torchrun.hf import reference
from teson.torchrun.hf.checkpoints import Choice, choose_checkpoint
from teson.torchrun.messages import Topic
from teson.torchrun.saves import Saves
from teson.torchrun.snapshots import trainer as trainer_snapshots

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

# Without these overrides, a Trainer that resumes from its last step would take one step more.
_EMPTY_EPOCH = {"_run_epoch": lambda *_, **__: None, "get_batch_samples": lambda *_: ([], None)}


def _agree_on_checkpoint(saves: Saves, trainer: Trainer, named: object) -> Choice:
    """Rank 0 looks at the files, and tells the other ranks through torch's store."""
    import torch.distributed as dist

    def default_store() -> Any:
        return dist.distributed_c10d._get_default_store()

    paths = begin_stage(saves)
    is_alone = trainer.args.world_size == 1 or not dist.is_initialized()
    store = None if is_alone else saves.link.guarded(default_store)
    key = f"teson/checkpoint/{saves.stage}"
    if store and dist.get_rank() > 0:
        return Choice(*json.loads(store.get(key)))
    choice = saves.link.guarded(choose_checkpoint, saves, paths, trainer, named) or Choice()
    if store:
        store.set(key, json.dumps(choice))
    return choice


def _advance_schedule(scheduler: Any, steps: int) -> None:
    """Advances a new learning rate scheduler to the resumed step.

    A checkpoint of `save_only_model` has no scheduler state, so the warm-up would begin again.
    """
    scheduler = getattr(scheduler, "scheduler", scheduler)  # not Accelerate's wrapper
    if getattr(scheduler, "last_epoch", None) != 0:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch expects a step of the optimizer first.
        for _ in range(steps):
            scheduler.step()


def adapt(saves: Saves, _: object) -> None:
    from torch.utils.data import IterableDataset
    from transformers.trainer_callback import TrainerCallback

    link = saves.link

    class Supervised(TrainerCallback):
        """Passes the controller's save requests to the Trainer."""

        def __init__(self, trainer: Trainer, choice: Choice, undo: contextlib.ExitStack) -> None:
            self._trainer = trainer
            self._choice = choice
            self._undo = undo

        def on_train_begin(
            self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
        ) -> None:
            if not self._choice.path:
                return
            if state.global_step >= state.max_steps or self._choice.has_stopped_early:
                control.should_training_stop = True
                self._undo.enter_context(patches.TRAINER.overriding(self._trainer, **_EMPTY_EPOCH))
            elif getattr(args, "save_only_model", False):
                link.guarded(_advance_schedule, self._trainer.lr_scheduler, state.global_step)
            is_stream = isinstance(self._trainer.train_dataset, IterableDataset)
            if is_stream and not (control.should_training_stop or args.ignore_data_skip):
                link.warn(
                    Topic.COST,
                    "to find its place, the Trainer reads its streamed dataset from the start, so "
                    "restarts take longer as the run goes on. A dataset with an index avoids that",
                )

        def on_step_end(
            self, args: object, state: object, control: TrainerControl, **_: Any
        ) -> None:
            control.should_save |= link.should_save()

    class Saving(TrainerCallback):
        """Reports a save once the code after it has run, such as the evaluation of an epoch."""

        _has_saved = False

        def on_save(self, *_: Any, **__: Any) -> None:
            self._has_saved = True
            saves.steps.continuation.expect_save()

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            link.guarded(saves.steps.continuation.on_place, f"step {saves.stage}")
            if self._has_saved:
                link.send(messages.Saved(saves.steps.count))
            self._has_saved = False

    @patches.TRAINER.wrap("transformers.trainer:Trainer.train")
    def train(
        plain: Original, self: Any, resume_from_checkpoint: Any = None, *args: Any, **keywords: Any
    ) -> Any:
        if not getattr(self.args, "save_only_model", False):
            offer_saves(link)
        # vLLM samples from generators that no checkpoint holds.
        saves.steps.passes.has_repeatable_inputs = not getattr(self.args, "use_vllm", False)
        choice = _agree_on_checkpoint(saves, self, resume_from_checkpoint)
        saves.protection.keeps_foreign_files |= choice.has_foreign_files
        if choice.is_snapshot:
            saves.snapshots.verify()
        with contextlib.ExitStack() as undo:
            self.add_callback(Supervised(self, choice, undo))
            undo.callback(self.remove_callback, Supervised)
            self.callback_handler.callbacks.insert(0, Saving())
            undo.callback(self.remove_callback, Saving)
            undo.callback(withdraw_saves, link)
            result = plain(self, choice.path or resume_from_checkpoint, *args, **keywords)
            end_stage(saves)
            return result

    trainer_snapshots.adapt(saves)
    reference.adapt()
