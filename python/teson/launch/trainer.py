"""Puts transformers.Trainer and its subclasses on the job, without a change to the script.

Each trainer believes that it is alone. The microbatches of its gradient accumulation are the items
of a step. Its class is replaced by one with `Outermost` before all others, so that a subclass's
`training_step` runs within an item, and with `Innermost` right before Trainer.
"""

from __future__ import annotations

import collections
import functools
import inspect
import os
import pathlib
import shutil
from typing import TYPE_CHECKING, Any, Callable

from . import Refusal, current, files, randomness
from .rounds import Kind
from .trainer_callbacks import JobCallbackHandler, LineProgressCallback
from .trainer_changes import Recording, apply_changes, plain
from .trainer_data import SeededStream, Windows, seed_batches
from .trainer_state import TrainerRun

_Base: Any = Any if TYPE_CHECKING else object

# The private methods that this relies on, with a parameter of each.
_NEEDED = {
    "_init_training_state": "max_steps",
    "_run_epoch": "train_dataloader",
    "_finalize_training": "trial",
    "_load_rng_state": "checkpoint",
    "_save_checkpoint": "trial",
    "_get_output_dir": "trial",
    "get_batch_samples": "epoch_iterator",
    "get_resumed_dataloader": "num_batches",
}
_UNSUPPORTED = ("deepspeed", "fsdp", "parallelism_config", "auto_find_batch_size", "use_vllm")
_ON_LEADER = ("save_model", "save_metrics", "save_state", "create_model_card", "push_to_hub")
_JOINING = "the job's state"  # in the place of a checkpoint to resume from


def adapt_trainers(module: Any) -> None:
    trainer = module.Trainer
    module.CallbackHandler = JobCallbackHandler
    module.DEFAULT_PROGRESS_CALLBACK = LineProgressCallback

    @functools.cache
    def adapted(cls: type) -> type:
        if issubclass(cls, Outermost):
            return cls
        for name, parameter in _NEEDED.items():
            if parameter not in inspect.signature(getattr(trainer, name, lambda: 0)).parameters:
                raise Refusal(
                    f"`teson launch` cannot follow the Trainer of transformers "
                    f"{module.__version__}, which has no {name}({parameter}); install 5.27"
                )
        outermost = Generating if hasattr(cls, "_generate_single_turn") else Outermost
        bases = (outermost, innermost) if cls is trainer else (outermost, cls, innermost)
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
        return type(cls)(cls.__name__, bases, names)  # type: ignore[no-any-return, misc]

    innermost = type(trainer.__name__, (Innermost, trainer), {})
    trainer.__new__ = staticmethod(lambda cls, *_, **__: object.__new__(adapted(cls)))
    for name in _ON_LEADER:
        setattr(Outermost, name, _on_leader(name))


def _on_leader(name: str) -> Callable[..., Any]:
    def method(self: Any, *arguments: Any, **keywords: Any) -> Any:
        call = getattr(super(Outermost, self), name)
        return files.on_leader(lambda: call(*arguments, **keywords))

    return method


class Innermost(_Base):  # type: ignore[misc]
    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        workers = current.job()._workers
        os.environ.setdefault("ACCELERATE_DYNAMO_USE_DYNAMIC", "1")  # Batches vary in length.
        super().__init__(*arguments, **keywords)
        for name in _UNSUPPORTED:
            if getattr(self.args, name, None):
                raise Refusal(f"`teson launch` does not support the Trainer's {name}; turn it off")
        if not getattr(self.args, "dataloader_in_order", True):
            raise Refusal("all workers must read the same batches; set dataloader_in_order=True")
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

        job, run = current.job(), self._teson
        output: Any = None
        microbatches, workers = self.args.gradient_accumulation_steps, job._workers
        lanes = -(-workers.replicas * workers.shards // (microbatches // workers.lanes))
        job._check_microbatches(
            microbatches,
            f"gradient_accumulation_steps gives {microbatches}. Give --lanes {lanes} for the "
            "larger batch that torchrun would take, or keep the batch and trade "
            "per_device_train_batch_size for accumulation",
        )
        run.keep_modules()
        for _ in job._progress.loop([None], "Trainer.train()", None):
            run.begin()
            resume = None if run.saved else resume_from_checkpoint
            output = super().train(resume, *others, **keywords)
            run.steps.close()
        run.end()
        # A worker that enters in a later training has skipped this one.
        values, state = job.once(lambda: (output and tuple(output), run.history()))
        self.state.__dict__.update(state)
        return TrainOutput(*values)

    def _finalize_training(self, *arguments: Any, **keywords: Any) -> Any:
        """With a limit of one, it deletes all checkpoints but the best."""
        best, limit = self.state.best_model_checkpoint, self.args.save_total_limit

        def prune() -> None:
            for folder in pathlib.Path(self.args.output_dir).glob("checkpoint-[0-9]*"):
                if not folder.samefile(best):
                    shutil.rmtree(folder, ignore_errors=True)

        if best and limit == 1:
            current.job().once(prune)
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
            super(Innermost, self)._save_checkpoint(model, trial)
            self._teson.staging, self.args.push_to_hub = None, push
            state.best_model_checkpoint = best_model
            state.save_to_json(os.path.join(staging, name, "trainer_state.json"))

        folder, state = self._get_output_dir(trial), self.state
        name = f"checkpoint-{state.global_step}"
        best = os.path.join(folder, f"checkpoint-{state.best_global_step}")
        if state.best_global_step == state.global_step or os.path.exists(best):
            state.best_model_checkpoint = best
        files.write_whole(folder, write)
        if self.args.push_to_hub:
            self._push_from_checkpoint(os.path.join(folder, name))
        rotate_checkpoints(folder, self.args.save_total_limit, state.best_model_checkpoint, True)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """torch.save would gather the whole state, which Tesón's checkpoints have in any case."""
        if not current.job()._sharding:
            super()._save_optimizer_and_scheduler(output_dir)

    def _save(self, output_dir: str | None = None, *others: Any, **keywords: Any) -> None:
        save = super()._save
        files.write_whole(
            output_dir or self.args.output_dir, lambda to: save(to, *others, **keywords)
        )


class Outermost(_Base):  # type: ignore[misc]
    preprocess_logits_for_metrics: Any

    def __getattribute__(self, name: str) -> Any:
        variables = object.__getattribute__(self, "__dict__")
        if name == "_teson":
            return variables.get(name) or variables.setdefault(name, TrainerRun(self))
        if "_teson" in variables and variables["_teson"].recording:
            variables["_teson"].recording.reads[name] += 1
        return super().__getattribute__(name)

    def hyperparameter_search(self, *_: Any, **__: Any) -> None:
        raise Refusal("`teson launch` does not support hyperparameter_search(); launch each trial")

    def _init_training_state(self, *arguments: Any, **keywords: Any) -> Any:
        start, saved = super()._init_training_state(*arguments, **keywords), self._teson.saved
        return (saved["epoch"], saved["batches"]) if saved else start

    def _run_epoch(self, **arguments: Any) -> None:
        run, epoch = self._teson, arguments["epoch"]
        run.keep_optimizer()
        loader = seed_batches(arguments["train_dataloader"], epoch, is_joining=bool(run.saved))
        if run.saved:
            randomness.set_state(run.saved["epoch_random"])
            arguments["resume_from_checkpoint"], self.args.ignore_data_skip = _JOINING, False
        is_first = epoch == arguments["epochs_trained"]
        run.epoch, run.epoch_random = epoch, randomness.get_state()
        run.batches = arguments["steps_trained_in_current_epoch"] if is_first else 0
        super()._run_epoch(**{**arguments, "train_dataloader": loader})

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        if not isinstance(dataloader, SeededStream):
            return super().get_resumed_dataloader(dataloader, num_batches)
        dataloader.skipped = num_batches
        return dataloader

    def _load_rng_state(self, checkpoint: Any) -> None:
        if checkpoint is not _JOINING:
            super()._load_rng_state(checkpoint)

    def get_batch_samples(self, *arguments: Any, **keywords: Any) -> Any:
        batches, count = super().get_batch_samples(*arguments, **keywords)
        if batches:
            self._teson.begin_step(batches)
        return batches, count

    def training_step(self, model: Any, inputs: Any, *others: Any, **keywords: Any) -> Any:
        """A step's first call computes all its microbatches. The others hand out their losses."""
        job, run, step = current.job(), self._teson, super().training_step
        if job._is_local:
            return step(model, inputs, *others, **keywords)
        if not run.microbatches and not run.losses:
            raise Refusal(
                f"`teson launch` cannot follow the training loop of {type(self).__name__}"
            )
        if not run.losses:
            model.train()
            if callable(getattr(self.optimizer, "train", None)):
                self.optimizer.train()
            batches, run.microbatches = self._prepare_step(run.microbatches), []
            gradient_state = self.accelerator.gradient_state
            syncs = gradient_state.sync_gradients

            def compute(number: int) -> Any:
                gradient_state._set_sync_gradients(number + 1 == len(batches))
                return step(model, batches[number], *others, **keywords)

            run.losses = collections.deque(self._divide(Kind.accumulate, compute, batches))
            gradient_state._set_sync_gradients(syncs)
        return run.losses.popleft()

    def _prepare_step(self, batches: list[Any]) -> list[Any]:
        return batches

    def _scratch(self, number: int, count: int) -> dict[str, Any]:
        return {}

    def _divide(self, kind: Kind, function: Callable[[int], Any], items: list[Any]) -> list[Any]:
        """`function` takes the number of an item."""
        job, run = current.job(), self._teson
        if job._is_local:
            return [function(number) for number in range(len(items))]

        def recorded(number: int) -> dict[str, Any]:
            scratch = self._scratch(number, len(items)) if kind == Kind.accumulate else {}
            run.recording, run.logs = Recording(self, scratch), []
            value = function(number)
            recording, run.recording = run.recording, None
            return {
                "loss": value,
                "changes": recording.finish(len(items) > 1),
                "logs": plain(run.logs),
            }

        if kind == Kind.accumulate:
            left = self.state.max_steps - self.state.global_step - 1
            results = job._step(recorded, items, overlap=True, steps_left=left)
        else:
            results = job._divide(kind, recorded, items)
        for result in results:
            apply_changes(self, result["changes"])
            for logs in result["logs"]:
                self.log(logs)
        return [result["loss"] for result in results]

    def evaluation_loop(self, dataloader: Any, *others: Any, **keywords: Any) -> Any:
        run = self._teson
        seed_batches(dataloader, self.state.global_step, is_joining=False)
        if self.args.batch_eval_metrics:  # Its logits are too large to collect.
            return super().evaluation_loop(dataloader, *others, **keywords)
        outer = run.windows, run.preprocess
        run.windows, run.preprocess = Windows(dataloader), self.preprocess_logits_for_metrics
        self.preprocess_logits_for_metrics = None  # It shrinks the logits before they travel.
        try:
            return super().evaluation_loop(run.windows, *others, **keywords)
        finally:
            self.preprocess_logits_for_metrics = run.preprocess
            run.windows, run.preprocess = outer

    def prediction_step(self, model: Any, inputs: Any, *others: Any, **keywords: Any) -> Any:
        run, step = self._teson, super().prediction_step
        windows = run.windows
        if windows is None or run.recording or not windows.window:
            return step(model, inputs, *others, **keywords)

        def predict(number: int) -> Any:
            batch, is_last = windows.window[number]
            windows.set_last(is_last)
            loss, logits, labels = step(model, batch, *others, **keywords)
            if logits is not None and run.preprocess:
                logits = run.preprocess(logits, labels)
            return loss, logits, labels

        if not windows.results:
            windows.results = self._divide(
                Kind.map, predict, [batch for batch, _ in windows.window]
            )
            windows.set_last(windows.window[0][1])
        return windows.results.pop(0)

    def log(self, logs: dict[str, Any], *others: Any, **keywords: Any) -> None:
        job, run = current.job(), self._teson
        if run.recording:
            run.logs.append(logs)
            return
        writes = getattr(self, "log_completions", False)
        if writes:
            self.log_completions = job._workers.leads
        super().log(logs, *others, **keywords)
        if writes:
            self.log_completions = writes
        if isinstance(logs.get("eval_loss"), float) and not job._progress.position.target:
            job._workers.report_validation_loss(logs["eval_loss"])

    def _save_checkpoint(self, *arguments: Any, **keywords: Any) -> None:
        save = super()._save_checkpoint
        self.store_flos()

        def save_and_tell() -> Any:
            save(*arguments, **keywords)
            return self.state.best_model_checkpoint

        self.state.best_model_checkpoint = files.on_leader(save_and_tell)


class Generating(Outermost):
    """GRPO and RLOO generate within a step's first microbatch. Here that comes before the step."""

    def _prepare_step(self, batches: list[Any]) -> list[Any]:
        prepared = []
        for batch in batches:
            prepared.append(super()._prepare_inputs(batch))
            self._step += 1
        return prepared

    def _scratch(self, number: int, count: int) -> dict[str, Any]:
        return {"_step": self._step - count + number}

    def _prepare_inputs(self, inputs: Any) -> Any:
        return inputs if self.model.training else super()._prepare_inputs(inputs)

    def _generate_single_turn(
        self, prompts: Any, images: Any, fields: Any, *others: Any, **keywords: Any
    ) -> Any:
        generate = super()._generate_single_turn
        # As many parts as a step has microbatches. Images come as tensors for the whole batch.
        count = 1 if images or fields else self.args.gradient_accumulation_steps
        per_prompt = getattr(self, "num_generations", 1)
        size = -(-len(prompts) // (count * per_prompt)) * per_prompt
        groups = [prompts[first : first + size] for first in range(0, len(prompts), size)]
        parts = self._divide(
            Kind.map, lambda i: generate(groups[i], images, fields, *others, **keywords), groups
        )
        if not isinstance(parts[0], tuple):
            return [completion for part in parts for completion in part]
        return tuple(None if each[0] is None else sum(each, []) for each in zip(*parts))

    def _calculate_rewards(self, *arguments: Any, **keywords: Any) -> Any:
        """A judge need not answer twice alike."""
        calculate = super()._calculate_rewards
        return self._divide(Kind.once, lambda _: calculate(*arguments, **keywords), [None])[0]
