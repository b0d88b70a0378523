"""How a Trainer is set up, begins and ends its training, and writes its checkpoints."""

from __future__ import annotations

import os
import pathlib
import shutil
from typing import TYPE_CHECKING, Any

from teson.launch import Refusal, Unsupported, current
from teson.launch.integrations import files
from teson.launch.step.loop_scope import LoopScope

from .check import prepare_check
from .checkpoints import check_best_model, starting_point

_Base: Any = Any if TYPE_CHECKING else object
_UNSUPPORTED = ("deepspeed", "fsdp", "parallelism_config", "auto_find_batch_size", "use_vllm")


class LifecycleMixin(_Base):  # type: ignore[misc]
    """Stands right before Trainer in the MRO, so that subclasses reach it through super()."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        workers = current.runner().workers
        os.environ.setdefault("ACCELERATE_DYNAMO_USE_DYNAMIC", "1")  # Batches vary in length.
        super().__init__(*arguments, **keywords)
        for name in _UNSUPPORTED:
            if getattr(self.args, name, None):
                raise Unsupported(
                    f"`teson launch` does not support the Trainer's {name}; turn it off"
                )
        if not getattr(self.args, "dataloader_in_order", True):
            raise Refusal("all workers must read the same batches; set dataloader_in_order=True")
        prepare_check(self)
        # Several trainers may share their arguments.
        factor, self.args._teson_lanes = (
            workers.lanes // getattr(self.args, "_teson_lanes", 1),
            workers.lanes,
        )
        for name in (
            "gradient_accumulation_steps",
            "steps_per_generation",
            "generation_batch_size",
        ):
            if getattr(self.args, name, None):
                setattr(self.args, name, getattr(self.args, name) * factor)

    def train(self, resume_from_checkpoint: Any = None, *others: Any, **keywords: Any) -> Any:
        from transformers.trainer_utils import TrainOutput

        runner, run = current.runner(), self._teson
        output: Any = None
        microbatches, workers = self.args.gradient_accumulation_steps, runner.workers
        lanes = -(-workers.replicas * workers.shards // (microbatches // workers.lanes))
        runner.check_microbatches(
            microbatches,
            f"gradient_accumulation_steps gives {microbatches}. Give --lanes {lanes} for the "
            "larger batch that torchrun would take, or keep the batch and trade "
            "per_device_train_batch_size for accumulation",
        )
        run.keep_modules()
        for _ in runner.script.loop([None], LoopScope("Trainer.train()", None), None):
            run.begin()
            resume = None if run.saved else starting_point(self.args, resume_from_checkpoint)
            output = super().train(resume, *others, **keywords)
            run.steps.close()
        run.end()
        # A worker that enters in a later training has skipped this one.
        values, state = runner.once(lambda: (output and tuple(output), run.history()))
        self.state.__dict__.update(state)
        return TrainOutput(*values)

    def _finalize_training(self, *arguments: Any, **keywords: Any) -> Any:
        """Moves Trainer's deletion of all checkpoints but the best to the leader."""
        best, limit = self.state.best_model_checkpoint, self.args.save_total_limit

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

    def _get_output_dir(self, trial: Any) -> Any:
        return self._teson.staging or super()._get_output_dir(trial)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        from transformers.trainer_utils import rotate_checkpoints

        def write(staging: str) -> None:
            # It would look for the best checkpoint, and push this one, in the staging folder.
            best_model, push = state.best_model_checkpoint, self.args.push_to_hub
            self._teson.staging, self.args.push_to_hub = staging, False
            super(LifecycleMixin, self)._save_checkpoint(model, trial)
            self._teson.staging, self.args.push_to_hub = None, push
            state.best_model_checkpoint = best_model
            state.save_to_json(os.path.join(staging, name, "trainer_state.json"))

        folder, state = self._get_output_dir(trial), self.state
        name = f"checkpoint-{state.global_step}"
        best = os.path.join(folder, f"checkpoint-{state.best_global_step}")
        if state.best_global_step == state.global_step or os.path.exists(best):
            state.best_model_checkpoint = best
        files.write_atomically(folder, write)
        if self.args.push_to_hub:
            self._push_from_checkpoint(os.path.join(folder, name))
        rotate_checkpoints(folder, self.args.save_total_limit, state.best_model_checkpoint, True)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """torch.save would gather the whole state, which Tesón's checkpoints have in any case."""
        if not current.runner().sharding:
            super()._save_optimizer_and_scheduler(output_dir)

    def _save(self, output_dir: str | None = None, *others: Any, **keywords: Any) -> None:
        save = super()._save
        files.write_atomically(
            output_dir or self.args.output_dir, lambda to: save(to, *others, **keywords)
        )
