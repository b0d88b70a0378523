"""Adapts TRL's trainers, on top of the integration of transformers.Trainer."""

from __future__ import annotations

import inspect
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch

from teson.launch import Unsupported, compat, current
from teson.launch.step.rounds import RoundKind

from . import MixinBase, vllm
from .trl_tools import ToolsMixin

if TYPE_CHECKING:
    from transformers import Trainer

_BY_ROW = ("input_ids", "attention_mask", "sampling_mask")


def mixins_for(cls: type) -> list[type]:
    """Returns the mixins for a trainer class. Raises Refusal if TRL lacks what they override."""
    bases = {f"{base.__module__}:{base.__name__}" for base in cls.__mro__}
    names = {owner: names for owner, names in compat.TRL.names.items() if owner in bases}
    compat.TRL._replace(names=names).check()
    if any(base.startswith("trl.") and ":Async" in base for base in bases):
        raise Unsupported(
            f"`teson launch` cannot repeat the asynchronous rollouts of {cls.__name__}"
        )
    # Scripts also copy TRL's trainers, so a class is recognized by its methods, not its module.
    if hasattr(cls, "_generate_single_turn"):
        tools = [ToolsMixin] if hasattr(cls, "_tool_call_loop") else []
        return [*tools, RolloutMixin, MetricsMixin]
    prepare = inspect.unwrap(cls._prepare_inputs)  # type: ignore[attr-defined]
    is_buffered = "_buffered_inputs" in prepare.__code__.co_names
    return [BufferedMixin, MetricsMixin] if is_buffered else [MetricsMixin]


def prepare_vllm(trainer: Trainer) -> None:
    """Raises Refusal if the trainer uses vLLM other than as a server for rollouts."""
    if not getattr(trainer.args, "use_vllm", False):
        return
    if not isinstance(trainer, RolloutMixin) or getattr(trainer.args, "vllm_mode", "") != "server":
        raise Unsupported(
            "`teson launch` supports the Trainer's use_vllm only for GRPO and RLOO with "
            'vllm_mode="server"'
        )
    vllm.adapt()


class MetricsMixin(MixinBase):  # type: ignore[misc]
    """Keeps TRL's running counts right, and lets only the leader write completions."""

    def _teson_divide(self, *arguments: object) -> Any:
        values = super()._teson_divide(*arguments)
        # TRL has logged its running count of tokens as each item saw it.
        if tokens := getattr(self, "_total_train_tokens", 0):
            for metrics in self._metrics.values():
                if "num_tokens" in metrics:
                    metrics["num_tokens"] = [tokens]
        return values

    def log(self, *arguments: object, **keywords: object) -> None:
        if writes := getattr(self, "log_completions", False):
            self.log_completions = current.runner().workers.leads
        super().log(*arguments, **keywords)
        if writes:
            self.log_completions = writes


class BufferedMixin(MixinBase):  # type: ignore[misc]
    """Fills an on-policy trainer's buffer of rollouts before the step.

    Such trainers generate within a step's first microbatch, and index the buffer with a counter.
    Here a worker computes only some microbatches, so each microbatch needs its inputs and its
    counter value in advance."""

    def _teson_obstacle(self, loops: Sequence[str], step: str) -> Any:
        if step == "training_step":
            return f"{type(self).__name__} makes its rollouts from all batches of a step"
        return super()._teson_obstacle(loops, step)

    def _teson_prepare_step(self, batches: list[Any]) -> list[Any]:
        name = "_buffer_step" if hasattr(self, "_buffer_step") else "_step"
        counts_later = not hasattr(self, "_fill_buffer")  # Such trainers count in `training_step`.
        prepared = []
        self._teson.counters = []
        for batch in batches:
            prepared.append(super()._prepare_inputs(batch))
            counter = getattr(self, name)
            self._teson.counters.append({name: counter})
            setattr(self, name, counter + counts_later)
        return prepared

    def _prepare_inputs(self, inputs: object) -> object:
        # Training batches have been through `_teson_prepare_step`.
        return inputs if self.model.training else super()._prepare_inputs(inputs)


class RolloutMixin(BufferedMixin):
    """Divides the generation of GRPO and RLOO among the workers, unless a vLLM server generates."""

    @property
    def _teson_has_server(self) -> bool:
        return getattr(self.args, "use_vllm", False)

    def _generate_single_turn(
        self, prompts: list[object], images: object, *others: object, **keywords: object
    ) -> Any:
        generate = super()._generate_single_turn

        def ask_server(_: int) -> Any:
            with vllm.rollout(self):
                return generate(prompts, images, *others, **keywords)

        if self._teson_has_server:
            return self._teson_divide(RoundKind.once, ask_server, [prompts])[0]

        # Generation has as many parts as a step has microbatches. A batch with images stays whole,
        # since up to TRL 1.20 they come as a dict of tensors for the whole batch.
        has_fields = any(each for each in others if isinstance(each, dict))
        count = 1 if images or has_fields else self.args.gradient_accumulation_steps
        per_prompt = getattr(self, "num_generations", 1)
        # The size is rounded up, so that all generations for a prompt are in one part.
        size = math.ceil(len(prompts) / (count * per_prompt)) * per_prompt
        groups = [prompts[first : first + size] for first in range(0, len(prompts), size)]

        def generate_part(index: int) -> Any:
            if sharding := current.runner().sharding:
                sharding.retain_weights(current.runner().workers.device)
            return generate(groups[index], images, *others, **keywords)

        parts = self._teson_divide(RoundKind.map, generate_part, groups)
        if not isinstance(parts[0], tuple):
            return [completion for part in parts for completion in part]
        # The result has several columns, such as tokens and log-probabilities. A column may be
        # None.
        return tuple(None if each[0] is None else sum(each, []) for each in zip(*parts))

    def prediction_step(self, *arguments: object, **keywords: object) -> Any:
        """Leaves evaluation undivided with a vLLM server, which only the leader may call."""
        if self._teson_has_server:
            self._teson.windows = None
        return super().prediction_step(*arguments, **keywords)

    def _get_per_token_logps_and_entropies(self, *arguments: object, **keywords: object) -> Any:
        """Divides the forward passes that score a server's rollouts, for text-only rollouts."""
        score = super()._get_per_token_logps_and_entropies
        if not self._teson_has_server or current.runner().is_local:
            return score(*arguments, **keywords)

        # Any further argument might need splitting in a way that is not known here.
        given = inspect.signature(score).bind(*arguments, **keywords).arguments
        rest = {name: value for name, value in given.items() if value is not None}
        rows = {name: rest.pop(name) for name in _BY_ROW if name in rest}
        if rest.keys() != {"model", "logits_to_keep", "batch_size"}:
            return score(*arguments, **keywords)

        size = rest["batch_size"]
        parts = [
            {name: value[first : first + size] for name, value in rows.items()}
            for first in range(0, len(rows["input_ids"]), size)
        ]
        found = self._teson_divide(RoundKind.map, lambda n: score(**rest, **parts[n]), parts)
        return torch.cat([each[0] for each in found]), *found[0][1:]

    def _calculate_rewards(self, *arguments: object, **keywords: object) -> Any:
        """Computes the rewards once for all workers, since a judge may not be deterministic."""
        calculate = super()._calculate_rewards
        return self._teson_divide(
            RoundKind.once, lambda _: calculate(*arguments, **keywords), [None]
        )[0]
