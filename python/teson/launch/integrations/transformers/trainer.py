"""Divides a Trainer's microbatches and evaluation batches among the workers."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from transformers.modeling_utils import PreTrainedModel

from teson.launch import Refusal, Unsupported, current
from teson.launch.data.dealing.batches import DeferredBatch, loaded
from teson.launch.data.dealing.dealer import obstacle_of
from teson.launch.integrations import MixinBase, files
from teson.launch.main_process.turns import key_of
from teson.launch.state.model_index import TRAINING
from teson.launch.state.values import as_data
from teson.launch.step.rounds import RoundKind
from teson.notices import NotChecked

from . import dealt
from .data import (
    EvaluationWindows,
    Lookahead,
    deal_batches,
    seed_batches,
    seeded_dataset,
    skip_batches,
    unwrapped,
)
from .losses import Losses
from .mixed_precision import bf16_activations
from .state import DeferredCall, TrainerRun

# A restarted worker passes this marker as the Trainer's `resume_from_checkpoint`.
_JOINING = "the job's state"


def _on_leader(name: str) -> Callable[..., Any]:
    def method(self: Any, *arguments: Any, **keywords: object) -> Any:
        call = getattr(super(DistributedStepMixin, self), name)
        return files.on_leader(lambda: call(*arguments, **keywords))

    return method


def _after_items(name: str, *keys: str) -> Callable[..., Any]:
    """Returns an override for a method that tallies the `keys` of a dict.

    A call within an item is deferred. After the round, all workers make the calls in item order."""

    def method(self: Any, values: dict[str, Any]) -> None:
        if self._teson.calls is not None:
            needed = {key: values[key] for key in keys or values if key in values}
            self._teson.calls.append(DeferredCall((name,), "call", needed))
        else:
            getattr(super(DistributedStepMixin, self), name)(values)

    return method


def _is_in_training(model: torch.nn.Module) -> bool:
    """Whether `model.train()`, which is slow, would certainly change nothing."""
    modules = current.runner().registry.modules()
    methods = {getattr(each.train, "__func__", None) for each in modules}
    stock = {torch.nn.Module.train, PreTrainedModel.train}
    is_simple = model in modules and methods <= stock and not getattr(model, "use_kernels", False)
    return is_simple and all(map(TRAINING, modules))


class DistributedStepMixin(MixinBase):  # type: ignore[misc]
    """Makes the microbatches of gradient accumulation the items of a step.

    Mixins for other libraries' trainers override the members that begin with `_teson_`."""

    preprocess_logits_for_metrics: Any

    save_model = _on_leader("save_model")
    save_metrics = _on_leader("save_metrics")
    save_state = _on_leader("save_state")
    create_model_card = _on_leader("create_model_card")
    push_to_hub = _on_leader("push_to_hub")
    # sentence-transformers and axolotl define these methods. If a library renames its method, the
    # method's changes are handled like any other side effect.
    track_loss_components = _after_items("track_loss_components")
    _accumulate_token_counts = _after_items("_accumulate_token_counts", "labels", "input_ids")

    @functools.cached_property
    def _teson(self) -> TrainerRun:
        return TrainerRun(self)

    def hyperparameter_search(self, *_: object, **__: object) -> None:
        raise Refusal("`teson launch` does not support hyperparameter_search(); launch each trial")

    def _init_training_state(self, *arguments: object, **keywords: object) -> Any:
        start = super()._init_training_state(*arguments, **keywords)
        saved = self._teson.saved
        return (saved["epoch"], saved["batches"]) if saved else start

    def _run_epoch(self, **arguments: Any) -> None:
        run = self._teson
        epoch = arguments["epoch"]
        run.keep_optimizer()
        loader = run.begin_epoch(arguments["train_dataloader"], epoch)
        if run.saved:
            arguments["resume_from_checkpoint"] = _JOINING
            self.args.ignore_data_skip = False
        is_first = epoch == arguments["epochs_trained"]
        run.batches = arguments["steps_trained_in_current_epoch"] if is_first else 0
        dealer = current.runner().dealer
        step_size = self.args.gradient_accumulation_steps
        obstacle = self._teson_obstacle(dealt.TRAINING_METHODS, "training_step")
        # The loader that skips batches after a restart may be of another class than this one.
        deals_subclasses = current.runner().script.deals_subclasses
        if obstacle := obstacle or obstacle_of(unwrapped(loader), step_size, deals_subclasses):
            dealer.explain(obstacle)
        else:
            read = functools.partial(
                dealer.read,
                site=("training", run.place),
                step_size=step_size,
                is_seeded=True,
                others={"state": self.state},
                epoch=epoch,
            )
            loader = deal_batches(loader, read)
        super()._run_epoch(**{**arguments, "train_dataloader": loader})

    def _teson_obstacle(self, loops: Sequence[str], step: str) -> str:
        """Returns why every worker needs every batch, or "".

        The methods of `loops` see all batches, and so does code that wraps the method `step`."""
        inherited = super()
        overridden = [name for name in loops if not dealt.is_trainers_own(getattr(inherited, name))]
        for name in (*loops, step):
            own = vars(DistributedStepMixin).get(name)
            if name in vars(self) or (own and getattr(type(self), name) is not own):
                overridden.append(name)
        return f"{type(self).__name__} overrides {overridden[0]}()" if overridden else ""

    def get_train_dataloader(self, *arguments: object, **keywords: object) -> Any:
        """Also seeds a loader that a subclass makes in mid-epoch to skip batches on a resume."""
        run = self._teson
        loader = super().get_train_dataloader(*arguments, **keywords)
        if run.saved and (arguments or keywords):
            return seed_batches(loader, run.epoch, run.place, skipped=run.saved["batches"])
        return loader

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        return skip_batches(super().get_resumed_dataloader, dataloader, num_batches)

    def _load_rng_state(self, checkpoint: str | None) -> None:
        if checkpoint is not _JOINING:
            super()._load_rng_state(checkpoint)

    def get_batch_samples(
        self,
        epoch_iterator: Iterator[object],
        num_batches: int,
        *others: object,
        **keywords: object,
    ) -> Any:
        """Begins the step before a subclass, which may use the model, sees the batches."""
        run = self._teson
        if run.lookahead is None or run.lookahead.source is not epoch_iterator:
            run.lookahead = Lookahead(epoch_iterator)
        raw = run.lookahead.peek(num_batches)
        taken = run.lookahead.taken
        if raw and type(raw[0]) is DeferredBatch:
            run.lookahead.drop(len(raw))
            return self._teson_deal(raw)
        if raw:
            run.begin_step(raw)
        batches, count = super().get_batch_samples(run.lookahead, num_batches, *others, **keywords)
        if batches and not raw:
            run.begin_step(batches)
        run.microbatches = batches
        run.batches += run.lookahead.taken - taken
        return batches, count

    def _teson_deal(self, batches: list[DeferredBatch]) -> Any:
        """Takes the place of the Trainer's `get_batch_samples`, and has the owners load."""
        run = self._teson
        is_linear = dealt.is_trainers_own(super().floating_point_ops)
        measure = functools.partial(dealt.measure, self, is_linear)
        current.runner().dealer.begin_step(batches, measure)
        run.begin_step(batches)
        run.batches += len(batches)
        count = dealt.count_items(batches, self.args.device)
        if len(batches) > 2 and not self.callback_handler.handles("on_substep_end"):
            return dealt.Microbatches(batches, self), count
        return batches, count

    def training_step(
        self, model: torch.nn.Module, inputs: object, *others: object, **keywords: object
    ) -> Any:
        """Returns one microbatch's loss. A step's first call computes all the microbatches."""
        runner = current.runner()
        run = self._teson
        step = super().training_step
        if runner.is_local:
            return step(model, inputs, *others, **keywords)
        if not run.microbatches and not run.losses:
            raise Unsupported(
                f"`teson launch` cannot follow the training loop of {type(self).__name__}"
            )
        if not run.losses:
            if not _is_in_training(model):
                model.train()  # An item's call is undone, and an override may also freeze layers.
            if callable(getattr(self.optimizer, "train", None)):
                self.optimizer.train()
            with bf16_activations(self.args):  # Rollouts are scored with the precision of training.
                batches = self._teson_prepare_step(run.microbatches)
            run.microbatches = []
            gradient_state = self.accelerator.gradient_state
            syncs = gradient_state.sync_gradients
            handler = self.callback_handler
            has_substeps = handler.handles("on_substep_end")

            def compute(number: int) -> Any:
                is_last = number + 1 == len(batches)
                gradient_state._set_sync_gradients(is_last)
                loss = step(model, loaded(batches[number]), *others, **keywords)
                if has_substeps and not is_last:
                    run.flags = handler.end_microbatch(self.args, self.state, self.control)
                return loss

            losses = self._teson_divide(RoundKind.accumulate, compute, batches)
            run.losses = Losses(losses, runner.losses)
            run.note_model_size()
            gradient_state._set_sync_gradients(syncs)
        self._teson_check_accumulation()
        return run.losses.pop()

    def _teson_check_accumulation(self) -> None:
        """Refuses or warns if `gradient_accumulation_steps` has changed during training.

        Trainer counts an epoch's batches in multiples of the present value."""
        run = self._teson
        present = self.args.gradient_accumulation_steps
        if present == run.accumulation_steps:
            return
        name = "args.gradient_accumulation_steps"
        change = f"has changed from {run.accumulation_steps} to {present} during training"
        if self.accelerator.sync_gradients and len(run.losses) > 1:
            raise Unsupported(
                f"`{name}` {change}, so the Trainer would update the weights between microbatches "
                "that have been computed together; keep it constant"
            )
        current.runner().workers.warn_once(
            [name],
            NotChecked(
                f"{change}, so a restart may not find its batch, and then fails. Call train() once "
                "for each value, or use `teson torchrun`"
            ),
        )

    def floating_point_ops(self, inputs: Any) -> Any:
        """Caches the FLOPs per token, since Trainer walks the model for each microbatch.

        Each worker makes this call for the microbatches of all workers."""
        if type(inputs) is DeferredBatch:
            return self._teson_flops_per_work() * inputs.measures[dealt.WORK]
        count = super().floating_point_ops
        tokens = dealt.main_input_size(self, inputs) if dealt.is_trainers_own(count) else 0
        if not tokens or not self.is_in_train:
            return count(inputs)
        return self._teson_flops_per_work() * tokens

    def _teson_flops_per_work(self) -> int:
        """Returns the FLOPs per token, or 1 if a subclass counts the FLOPs of each batch."""
        count = super().floating_point_ops
        run = self._teson
        if not dealt.is_trainers_own(count):
            return 1
        if run.flops_per_token is None:
            name = getattr(self.model, "main_input_name", "input_ids")
            run.flops_per_token = count({name: torch.empty(1, device="cpu")})
        return run.flops_per_token

    def _track_num_input_tokens(self, inputs: Any) -> None:
        if type(inputs) is DeferredBatch:
            self.state.num_input_tokens_seen += int(inputs.measures[dealt.TOKENS_SEEN])
        else:
            super()._track_num_input_tokens(inputs)

    def _teson_prepare_step(self, batches: list[Any]) -> list[Any]:
        """Runs on all workers before a step, and returns the microbatches to train on."""
        return batches

    def _teson_divide(
        self, kind: RoundKind, function: Callable[[int], Any], items: list[Any], first: int = 0
    ) -> list[Any]:
        """Runs a round whose items may change the trainer. `function` takes an item's index.

        StepRunner.run_round explains `first`."""
        runner = current.runner()
        run = self._teson
        if runner.is_local:
            return [function(number) for number in range(len(items))]

        def recorded(number: int) -> dict[str, Any]:
            counters = run.counters[number] if run.counters and kind == RoundKind.accumulate else {}
            outside = {name: getattr(self, name) for name in counters}
            self.__dict__.update(counters)
            run.calls = []
            run.logs = []
            run.flags = {}
            with bf16_activations(self.args):
                result = {"loss": function(number), "changes": run.calls, "logs": run.logs}
            run.calls = None
            self.__dict__.update(outside)
            return result | {"flags": run.flags} if run.flags else result

        if kind == RoundKind.accumulate:
            left = self.state.max_steps - self.state.global_step - 1
            results = runner.step(recorded, items, overlap=True, steps_left=left)
            self.callback_handler.substeps = [each.get("flags", {}) for each in results]
        else:
            runner.registry.evaluating = [("trainer", self)]
            results = runner.run_round(kind, recorded, items, first)
            runner.registry.evaluating = []
        for result in results:
            for call in result["changes"]:
                if call.operation == "call":
                    getattr(self, call.path[0])(call.operand)
            for logs in result["logs"]:
                self.log(logs)
        return [result["loss"] for result in results]

    def evaluation_loop(self, dataloader: Any, *others: object, **keywords: object) -> Any:
        run = self._teson
        runner = current.runner()
        if not runner.is_local:
            runner.script.join()  # The seeds depend on the run's version.
        # An evaluation on only one worker must not shift the numbering of the shared evaluations.
        seed_batches(dataloader, self.state.global_step, key_of(("evaluation", runner.is_local)))
        if (dataset := seeded_dataset(dataloader)) is not None and dataset.has_state:
            # Persistent DataLoader workers would keep state from evaluations that a restart skips.
            getattr(dataloader, "base_dataloader", dataloader)._iterator = None
        if self.args.batch_eval_metrics:  # With this option, the logits are too large to collect.
            return super().evaluation_loop(dataloader, *others, **keywords)
        outer = run.windows, run.preprocess
        run.windows = EvaluationWindows(dataloader, self._teson_read_evaluation)
        run.preprocess = self.preprocess_logits_for_metrics
        # `predict` calls the function instead, to shrink the logits before they are sent.
        self.preprocess_logits_for_metrics = None
        try:
            with nullcontext() if runner.is_local else runner.script.surroundings.holding():
                return super().evaluation_loop(run.windows, *others, **keywords)
        finally:
            self.preprocess_logits_for_metrics = run.preprocess
            run.windows, run.preprocess = outer

    def _teson_read_evaluation(self, loader: Any) -> Iterator[Any]:
        """Iterates over an evaluation's batches, which are dealt unless its loop reads them."""
        runner = current.runner()
        obstacle = self._teson_obstacle(["evaluation_loop"], "prediction_step")
        if "inputs" in self.args.include_for_metrics:
            obstacle = "include_for_metrics has the inputs"
        if obstacle:
            runner.dealer.explain(obstacle, of_evaluation=True)
            yield from loader
        else:
            site = "evaluation", self._teson.place
            yield from runner.dealer.read(loader, site, step_size=None, is_seeded=True)

    def prediction_step(
        self, model: torch.nn.Module, inputs: object, *others: object, **keywords: object
    ) -> Any:
        run = self._teson
        step = super().prediction_step
        windows = run.windows
        if windows is None or run.calls is not None or not windows.window:
            return step(model, inputs, *others, **keywords)

        def predict(number: int) -> Any:
            batch, is_last = windows.window[number]
            windows.set_last(is_last)
            loss, logits, labels = step(model, loaded(batch), *others, **keywords)
            if logits is not None and run.preprocess:
                logits = run.preprocess(logits, labels)
            return loss, logits, labels

        if not windows.results:
            # The census runs during the round, and must find the trainer as the script made it.
            self.preprocess_logits_for_metrics = run.preprocess
            batches = [batch for batch, _ in windows.window]
            windows.results = self._teson_divide(RoundKind.map, predict, batches, windows.first)
            self.preprocess_logits_for_metrics = None
            windows.set_last(windows.window[0][1])
        return windows.results.pop(0)

    def log(self, logs: dict[str, Any], *others: object, **keywords: object) -> None:
        runner = current.runner()
        run = self._teson
        if run.calls is not None:
            run.logs.append(dict(logs))
            return
        super().log(logs, *others, **keywords)
        if isinstance(logs.get("eval_loss"), float) and not runner.script.position.target:
            runner.workers.report_validation_loss(logs["eval_loss"])

    def _save_checkpoint(self, *arguments: object, **keywords: object) -> None:
        save = super()._save_checkpoint
        self.store_flos()

        def save_and_tell() -> Any:
            save(*arguments, **keywords)
            changed = ("_checkpoint", "stateful_callbacks")
            return as_data({k: v for k, v in vars(self.state).items() if k.endswith(changed)})

        self.state.__dict__.update(files.on_leader(save_and_tell) or {})
