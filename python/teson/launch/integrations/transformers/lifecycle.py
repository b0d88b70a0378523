"""Adapts a Trainer's construction, the start and end of its training, and its checkpoints."""

from __future__ import annotations

import enum
import os
import pathlib
import re
import shutil
from typing import Any

import torch

from teson.launch import Refusal, Unsupported, current
from teson.launch.export.torch_files import save_in_turn
from teson.launch.integrations import MixinBase, files, trl
from teson.launch.main_process.turns import on_main
from teson.launch.runtime import process, settings
from teson.launch.step.loop_scope import LoopScope
from teson.launch.tensor.sharded_tensor import full_tensor

from .batch import scale_batch, settle_batch
from .callbacks import JobCallbackHandler
from .check import prepare_check
from .checkpoints import check_best_model, starting_point
from .output_dir import agree_on_output_dir, follow_output_dir
from .sharding_settings import keep_master_weights

_UNSUPPORTED = ("deepspeed", "fsdp", "parallelism_config", "auto_find_batch_size")


def _check_optim(name: str) -> None:
    """Raises Unsupported if the Trainer's `optim` of this name cannot work on the job."""
    workers = current.runner().workers
    if re.search("lomo|layerwise", name):
        if workers.count == 1 and workers.device.type == "cpu":
            return  # No microbatch is repeated, or computed elsewhere.
        raise Unsupported(f"optim={name} updates weights before the workers have summed gradients")
    if re.match(r"galore|apollo|grok|adamw_torch_\dbit", name):
        raise Unsupported(f"`teson launch` cannot save the state of optim={name}; try adamw_8bit")


class LifecycleMixin(MixinBase):  # type: ignore[misc]
    """Comes directly before Trainer in the MRO, where a subclass's `super()` calls arrive."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        runner = current.runner()
        os.environ.setdefault("ACCELERATE_DYNAMO_USE_DYNAMIC", "1")  # Batches vary in length.
        args = keywords.get("args") or next(iter(arguments[1:]), None)
        if args and not runner.is_local and not process.CHECKED_EPOCH_STEPS:
            agree_on_output_dir(args)
        super().__init__(*arguments, **keywords)
        for name in _UNSUPPORTED:
            if getattr(self.args, name, None):
                raise Unsupported(
                    f"`teson launch` does not support the Trainer's {name}; turn it off"
                )
        if not getattr(self.args, "dataloader_in_order", True):
            raise Refusal("all workers must read the same batches; set dataloader_in_order=True")
        trl.prepare_vllm(self)
        if process.CHECKED_EPOCH_STEPS and process.current:
            prepare_check(self, process.current.settings["run_dir"])
        scale_batch(self.args, runner.workers.lanes)

    def train(
        self, resume_from_checkpoint: str | bool | None = None, *others: object, **keywords: object
    ) -> Any:
        """Joins the job and trains, from the saved step if there is one.

        All workers must call this method, and all workers return the leader's TrainOutput."""
        from transformers.trainer_utils import TrainOutput

        runner = current.runner()
        run = self._teson
        output: Any = None
        runner.share_guarded_block()
        if runner.is_local:
            raise Refusal("all workers must call Trainer.train(); take it out of its guard or item")
        if not self.optimizer and not self.optimizer_cls_and_kwargs:
            _check_optim(getattr(self.args.optim, "value", self.args.optim))
        JobCallbackHandler.adopt(self.callback_handler)
        keep_master_weights(self.args, self.model)

        # A resume compares these settings. Strings are left out, since a string may hold the time.
        for name, value in vars(self.args).items():
            if isinstance(value, (int, float, enum.Enum)) and not name.startswith("_"):
                settings.current[f"the Trainer's {name}"] = str(value)

        run.keep_modules()
        run.scout_ahead()
        runner.script.join()
        follow_output_dir(self.args, runner.broadcast(os.fspath(self.args.output_dir)))
        settle_batch(self)
        run.place = runner.script.position.place()

        # The training is a loop of one iteration, so that a restart skips a finished training.
        for _ in runner.script.loop([None], LoopScope("Trainer.train()", None), only_encloses=True):
            run.begin()
            resume = None if run.saved else starting_point(self.args, resume_from_checkpoint)
            output = super().train(resume, *others, **keywords)
            run.steps.close()
        run.end()

        # A worker that restarts in a later training has skipped this training, and has no output.
        own = output and tuple(output), run.history()
        values, state = runner.from_leader(own, name="Trainer.train()")
        self.state.__dict__.update(state)
        return TrainOutput(*values)

    def _finalize_training(self, *arguments: object, **keywords: object) -> Any:
        """Moves Trainer's deletion of all checkpoints but the best to the leader."""
        best = self.state.best_model_checkpoint
        limit = self.args.save_total_limit

        def prune() -> None:
            for folder in pathlib.Path(self.args.output_dir).glob("checkpoint-[0-9]*"):
                if not folder.samefile(best):
                    shutil.rmtree(folder, ignore_errors=True)

        check_best_model(self, is_final=True)
        if best and limit == 1:
            current.runner().once(prune)
        self.args.save_total_limit = None
        output = super()._finalize_training(*arguments, **keywords)
        self.args.save_total_limit = limit
        return output

    def _get_output_dir(self, trial: object) -> Any:
        return self._teson.staging or super()._get_output_dir(trial)

    def _save_checkpoint(self, model: object, trial: object) -> None:
        """Writes the Trainer's checkpoint atomically, so that a kill leaves no partial files."""
        from transformers.trainer_utils import rotate_checkpoints

        def write(staging: str) -> None:
            # The Trainer would look for the best checkpoint in the staging folder, and push from
            # there.
            best_model = state.best_model_checkpoint
            push = self.args.push_to_hub
            self._teson.staging = staging
            self.args.push_to_hub = False
            with files.linked_into(staging, folder):
                super(LifecycleMixin, self)._save_checkpoint(model, trial)
            self._teson.staging = None
            self.args.push_to_hub = push
            state.best_model_checkpoint = best_model
            state.save_to_json(os.path.join(staging, name, "trainer_state.json"))

        folder = self._get_output_dir(trial)
        state = self.state
        name = f"checkpoint-{state.global_step}"
        best = os.path.join(folder, f"checkpoint-{state.best_global_step}")
        if state.best_global_step == state.global_step or os.path.exists(best):
            state.best_model_checkpoint = best
        files.write_atomically(folder, write)
        if self.args.push_to_hub:
            if self.hub_model_id is None:  # An earlier leader has created the repository.
                self.init_hf_repo()
            self._push_from_checkpoint(os.path.join(folder, name))
        rotate_checkpoints(folder, self.args.save_total_limit, state.best_model_checkpoint, True)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """Gathers a sharded optimizer's tensors one at a time, which `torch.save` would not."""
        from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

        if not current.runner().sharding:
            super()._save_optimizer_and_scheduler(output_dir)
            return
        folder = pathlib.Path(output_dir)
        save_in_turn(self.optimizer.state_dict(), folder / OPTIMIZER_NAME, full_tensor)
        torch.save(self.lr_scheduler.state_dict(), folder / SCHEDULER_NAME)

    def _save(self, output_dir: str | None = None, *others: object, **keywords: object) -> None:
        save = super()._save
        folder = output_dir or self.args.output_dir
        on_main(files.write_atomically, folder, lambda to: save(to, *others, **keywords))

    def init_hf_repo(self, *arguments: object, **keywords: object) -> None:
        if not process.CHECKED_EPOCH_STEPS:
            on_main(super().init_hf_repo, *arguments, **keywords)
