"""A module with its loss, as one function from a batch to a summed loss and a count."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from teson.common.settings import TRANSFORMERS_MODULE, Settings, has_plain_build
from teson.training.loss import IGNORE_INDEX, count_targets, sum_and_count

from . import calling
from .batches import without_unread_text
from .deferred import InitialValues, build_deferred
from .user_code import enter_train_mode, import_all, load, seed_all


def has_corpus(settings: Settings) -> bool:
    return not settings["data.function"] and not settings["data.dataset"]


def build_module(
    settings: Settings, add_lora: Callable[[torch.nn.Module, Settings], object]
) -> torch.nn.Module:
    """Calls model.module with the run's seed, and returns the result in train mode. `add_lora` is
    called if the job has a lora.rank."""
    seed_all(settings["train.seed"] % 2**32)
    # In a plain build, what the import draws shifts the initial weights.
    if not has_plain_build(settings) or settings["data.dataset"]:
        import_all(settings)
    name = settings["model.module"]
    module = load(name)(settings) if name == TRANSFORMERS_MODULE else load(name)()
    if not isinstance(module, torch.nn.Module):
        raise TypeError(f"{name}() must return a torch.nn.Module, found {type(module).__name__}")
    if settings["lora.rank"]:
        add_lora(module, settings)
    enter_train_mode(module)
    return module


def build_for_training(
    settings: Settings, build: Callable[[], torch.nn.Module]
) -> tuple[torch.nn.Module, InitialValues]:
    """Calls `build` as the run's workers do, so that frozen random weights come out alike."""
    if has_plain_build(settings):
        return build(), InitialValues()
    import_all(settings)  # what the user's files draw must not be deferred
    return build_deferred(build)


def split_tokens(batch: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
    """Returns the inputs, targets and positions of a batch of the corpus (engine::input_of)."""
    tokens, positions = (batch[0], batch[1, :, :-1]) if batch.dim() == 3 else (batch, None)
    # A token that is not learned stands as its complement.
    inputs, targets = tokens[:, :-1], tokens[:, 1:]
    return torch.maximum(inputs, ~inputs), targets.masked_fill(targets < 0, IGNORE_INDEX), positions


class Task(torch.nn.Module):
    """Both routes and the debugger call this, so `forward` must be traceable by torch.export.

    docs/guides/python.md lists the forms of a batch, and how each reaches the module and the loss.
    """

    def __init__(self, module: torch.nn.Module, settings: Settings) -> None:
        super().__init__()
        self.module = module
        self._from_corpus = has_corpus(settings)
        self._from_function = bool(settings["data.function"])
        self._sequences: int = settings["batch.sequences"]
        self._default_count = settings["batch.sequences"] * settings["batch.sequence_length"]
        # In a closure, since a loss that is a Module would become a part of this one.
        loss = load(settings["model.loss"]) if settings["model.loss"] else None
        self._loss: Callable[[Any, Any], Any] | None = None
        if loss is not None:
            self._loss = lambda output, targets: loss(output, targets)

        self._forward = calling.Forward(module)
        self._models = calling.transformers_models(module)
        calling.disable_cache(self._models)
        calling.disable_rescaling(self._models)
        # Whether the module is called like a transformers model, and what kind that is.
        self._is_transformers = bool(self._models) and not calling.takes_targets(
            self._forward, self._models[0]
        )
        self._is_causal_lm = bool(self._models) and calling.is_causal_lm(self._models[0])

    @property
    def takes_positions(self) -> bool:
        """Whether the module accepts `position_ids`. trial.py finds out what it does with them."""
        passes_on = self._is_transformers and self._forward.takes_any_keyword
        return passes_on or "position_ids" in self._forward.names

    @property
    def optional_targets(self) -> str:
        """The name of the second argument, if `forward` could do with or without targets there."""
        names = [] if self._loss else self._forward.positional[1:2]
        return names[0] if names and names[0] in self._forward.defaults else ""

    def is_pair(self, batch: torch.Tensor) -> bool:
        """Whether a batch function's one tensor stands for inputs and targets."""
        wants_pair = self._loss is not None or self._forward.takes_pair
        return self._from_function and batch.shape[:1] == (2,) and wants_pair

    def forward(self, batch: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the fp32 sum of the loss over the batch's targets, and how many there are."""
        if self._from_corpus:
            loss, targets = self._on_tokens(batch)
        elif isinstance(batch, Mapping):
            loss, targets = self._on_keywords(batch)
        elif isinstance(batch, torch.Tensor) and not self.is_pair(batch):
            loss, targets = self._on_arguments((batch,))
        else:
            loss, targets = self._on_arguments(tuple(batch))
        if isinstance(loss, Mapping):
            if loss.get("loss") is None:
                raise TypeError(
                    f"the output has no loss, only {', '.join(loss)}; put 'labels' into the "
                    "batch, or name a loss function in model.loss"
                )
            loss = loss["loss"]
        source = "model.loss" if self._loss else "without model.loss, the module"
        return sum_and_count(loss, count_targets(targets, self._default_count), source)

    def batch_size(self, batch: Any) -> int:
        """The samples in a batch: for one of data.function, the length of its first tensor."""
        if not self._from_function:
            return self._sequences
        parts = [batch[0] if isinstance(batch, torch.Tensor) and self.is_pair(batch) else batch]
        while parts:
            part = parts.pop(0)
            if isinstance(part, (Mapping, tuple, list)):
                parts[:0] = part.values() if isinstance(part, Mapping) else part
            elif getattr(part, "shape", None):
                return int(part.shape[0])
        return self._sequences

    def _on_tokens(self, batch: torch.Tensor) -> tuple[Any, Any]:
        inputs, targets, positions = split_tokens(batch)
        options = {}
        if positions is not None and self.takes_positions:
            calling.disable_cache(self._models)  # or packed rows would go undetected
            options["position_ids"] = positions
        if self._loss is not None:
            return self._loss(self.module(inputs, **options), targets), targets
        if not self._is_transformers:
            return self.module(inputs, targets, **options), targets
        if not self._is_causal_lm:
            raise TypeError(
                f"{type(self._models[0]).__name__} is not a causal language model, so it cannot "
                "learn a corpus by itself; name a loss function in model.loss, or use data.dataset"
            )
        with self._without_padding(batch if positions is None else batch[0]):
            output = self._on_text(inputs, options)
        return self._next_token_loss(output, targets), targets

    def _on_text(self, inputs: torch.Tensor, options: dict[str, Any]) -> Any:
        """Some multimodal models insist on being told that no token belongs to an image."""
        try:
            return self.module(inputs, **options)
        except ValueError as error:
            wanted = re.search(r"`(\w*token_type_ids)` is required", str(error))
            if not wanted:
                raise
        return self.module(inputs, **options, **{wanted[1]: torch.zeros_like(inputs)})

    def _without_padding(self, tokens: torch.Tensor) -> AbstractContextManager[None]:
        config = self._models[0].config.get_text_config()
        if not getattr(config, "output_router_logits", False):
            return nullcontext()
        # Padding is what follows a row's last target.
        places = torch.arange(tokens.size(1), device=tokens.device)
        last = (places * (tokens >= 0)).amax(1, keepdim=True)
        return calling.router_loss_over(self._models[0], places[:-1] <= last)

    def _next_token_loss(self, output: Any, targets: torch.Tensor) -> tuple[Any, Any]:
        logits = output["logits"] if isinstance(output, Mapping) else output
        if isinstance(logits, tuple):
            logits = logits[0]
        if logits.shape[1] != targets.shape[1]:  # prompt tuning prepends virtual tokens
            logits = logits[:, -targets.shape[1] :]
        total = torch.nn.functional.cross_entropy(
            logits.float().flatten(0, 1), targets.flatten(), reduction="sum"
        )
        count = count_targets(targets, self._default_count)
        auxiliary = output.get("aux_loss") if isinstance(output, Mapping) else None
        if isinstance(auxiliary, torch.Tensor):
            total = total + calling.router_loss_weight(self._models[0]) * auxiliary.float() * count
        return total, count

    def _on_keywords(self, batch: Mapping[str, Any]) -> tuple[Any, Any]:
        labels = batch.get("labels")
        if not self._forward.takes_any_keyword or self.module in self._models:
            loss_reads_batch = self._loss is not None and labels is None
            batch = batch if loss_reads_batch else without_unread_text(batch, self._forward)
        if self._loss is None:
            if self._is_causal_lm and labels is not None:
                labels = batch.get("shift_labels", labels[..., 1:])
            return self.module(**batch), labels
        if labels is None:
            takes_all = self._forward.takes_any_keyword
            inputs = {key: batch[key] for key in batch if takes_all or key in self._forward.names}
            return self._loss(self.module(**inputs), batch), None
        inputs = dict(batch)
        # An encoder-decoder model makes its decoder's inputs from the labels.
        if not (self._is_transformers and self._models[0].config.is_encoder_decoder):
            del inputs["labels"]
        return self._loss(self.module(**inputs), labels), labels

    def _on_arguments(self, batch: tuple[Any, ...]) -> tuple[Any, Any]:
        if len(batch) < 2:
            if self._loss is not None or not batch:
                raise TypeError("the batch has no targets; expected (inputs, targets) or a dict")
            return self.module(*batch), None
        *inputs, targets = batch
        keywords: Mapping[str, Any] = {}
        if self._is_transformers and len(inputs) == 1 and isinstance(inputs[0], Mapping):
            # A wrapper of the user's may want the dict whole.
            if len(self._forward.positional) > 1:
                inputs, keywords = [], inputs[0]
        if self._loss is not None:
            return self._loss(self.module(*inputs, **keywords), targets), targets
        if not self._is_transformers:
            return self.module(*inputs, targets), targets
        if self._is_causal_lm:
            raise TypeError(
                "a tuple does not say whether the targets of a causal language model are shifted; "
                "make the batch a dict with unshifted 'labels', or name a loss in model.loss"
            )
        return self.module(*inputs, **keywords, labels=targets), targets
