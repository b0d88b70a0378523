"""What TRL's trainers need beyond the integration of transformers.Trainer."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from teson.launch import Unsupported, compat, current
from teson.launch.step.rounds import RoundKind

_Base: Any = Any if TYPE_CHECKING else object


def mixins_for(cls: type) -> list[type]:
    """Returns the mixins for a trainer class. Raises Refusal if TRL lacks what they override."""
    bases = {f"{base.__module__}:{base.__name__}" for base in cls.__mro__}
    names = {owner: names for owner, names in compat.TRL.names.items() if owner in bases}
    compat.TRL._replace(names=names).check()
    if any(base.startswith("trl.") and ":Async" in base for base in bases):
        raise Unsupported(
            f"`teson launch` cannot repeat the asynchronous rollouts of {cls.__name__}"
        )
    # Scripts also copy TRL's trainers, so their module says nothing.
    if hasattr(cls, "_generate_single_turn"):
        return [RolloutMixin, MetricsMixin]
    prepare = inspect.unwrap(cls._prepare_inputs)  # type: ignore[attr-defined]
    is_buffered = "_buffered_inputs" in prepare.__code__.co_names
    return [BufferedMixin, MetricsMixin] if is_buffered else [MetricsMixin]


class MetricsMixin(_Base):  # type: ignore[misc]
    """Keeps TRL's running counts right, and lets only the leader write completions."""

    _teson_counters = ("_total_train_tokens", "_current_train_step_time")

    def _teson_apply(self, changes: list[Any]) -> None:
        super()._teson_apply(changes)
        # TRL has logged its running count of tokens as each item saw it.
        if tokens := getattr(self, "_total_train_tokens", 0):
            for metrics in self._metrics.values():
                if "num_tokens" in metrics:
                    metrics["num_tokens"] = [tokens]

    def log(self, *arguments: Any, **keywords: Any) -> None:
        if writes := getattr(self, "log_completions", False):
            self.log_completions = current.runner().workers.leads
        super().log(*arguments, **keywords)
        if writes:
            self.log_completions = writes


class BufferedMixin(_Base):  # type: ignore[misc]
    """On-policy trainers generate within a step's first microbatch, and count their way through
    that buffer. Here it is filled before the step."""

    def _teson_prepare_step(self, batches: list[Any]) -> list[Any]:
        name = "_buffer_step" if hasattr(self, "_buffer_step") else "_step"
        counts_later = not hasattr(self, "_fill_buffer")  # in training_step
        prepared, self._teson.counters = [], []
        for batch in batches:
            prepared.append(super()._prepare_inputs(batch))
            self._teson.counters.append({name: (after := getattr(self, name))})
            setattr(self, name, after + counts_later)
        return prepared

    def _teson_scratch(self, number: int) -> Any:
        return self._teson.counters[number]

    def _prepare_inputs(self, inputs: Any) -> Any:
        return inputs if self.model.training else super()._prepare_inputs(inputs)


class RolloutMixin(BufferedMixin):
    """Divides the generation of GRPO and RLOO among the workers."""

    def _generate_single_turn(
        self, prompts: Any, images: Any, fields: Any, *others: Any, **keywords: Any
    ) -> Any:
        generate = super()._generate_single_turn
        # As many parts as a step has microbatches. Images come as tensors for the whole batch.
        count = 1 if images or fields else self.args.gradient_accumulation_steps
        per_prompt = getattr(self, "num_generations", 1)
        size = -(-len(prompts) // (count * per_prompt)) * per_prompt
        groups = [prompts[first : first + size] for first in range(0, len(prompts), size)]

        def generate_part(index: int) -> Any:
            if sharding := current.runner().sharding:
                sharding.retain_weights(current.runner().workers.device)
            return generate(groups[index], images, fields, *others, **keywords)

        parts = self._teson_divide(RoundKind.map, generate_part, groups)
        if not isinstance(parts[0], tuple):
            return [completion for part in parts for completion in part]
        return tuple(None if each[0] is None else sum(each, []) for each in zip(*parts))

    def _calculate_rewards(self, *arguments: Any, **keywords: Any) -> Any:
        """A judge need not answer twice alike."""
        calculate = super()._calculate_rewards
        return self._teson_divide(
            RoundKind.once, lambda _: calculate(*arguments, **keywords), [None]
        )[0]
