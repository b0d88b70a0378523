"""Gives a learner's policy the form that a generator loads, or refuses a form that lacks a part."""

from __future__ import annotations

import importlib
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

from teson.common.encoding import codec
from teson.launch.serving.worker import on_host, stays_in_fp32

from . import adapters
from .adapters import Source
from .protocol import Form
from .tensors import is_extra, state_of

_LAYER = re.compile(r".*?\.\d+\.")  # the beginning of a name, up to its first number


class Weight(NamedTuple):
    name: str
    tensor: torch.Tensor  # whole, in the learner's dtype, and perhaps the parameter's own memory
    is_trained: bool
    keeps_dtype: bool = False  # whatever dtype the generator has asked for


class Policy:
    """A module in one form. Raises ValueError or TypeError if that form cannot express it."""

    def __init__(self, module: torch.nn.Module, form: Form) -> None:
        self._form = form
        self._module = adapters.base_model(module) if form.lora == "merged" else module
        state = state_of(self._module)
        if form.lora == "apart":
            state = adapters.apart(module, state)
        elif form.lora == "merged":
            state = adapters.merged(self._module, state)
        else:
            state = {key: x if is_extra(key, x) else Source(x) for key, x in state.items()}
        self._sources = {name: each for name, each in state.items() if type(each) is Source}
        self.shapes = {name: tuple(each.tensor.shape) for name, each in self._sources.items()}
        extra = {name: each for name, each in state.items() if name not in self._sources}
        if form.checkpoint_names:
            self._keep_to_checkpoint(extra)
        self.extra_state = {name: _encoded(name, each) for name, each in extra.items()}
        self._expect_equal(form.ties, "the generator's module ties them. Untie them there")
        if form.adapters:
            _expect_adapters(adapters.in_use(module), dict(form.adapters))

    def weights(self) -> Iterator[Weight]:
        """Gathers one tensor at a time, or with `checkpoint_names` one layer."""
        weights = self._own_weights()
        if self._form.checkpoint_names:
            weights = _with_checkpoint_names(self._module, weights)
        return (x._replace(keeps_dtype=stays_in_fp32(self._module, x.name)) for x in weights)

    def _own_weights(self) -> Iterator[Weight]:
        buffers = set(map(id, self._module.buffers()))
        for name, source in self._sources.items():
            is_trained = source.tensor.requires_grad or source.is_adapted
            if is_trained or id(source.tensor) in buffers or not self._form.skips_frozen:
                yield Weight(name, source.whole(), is_trained)

    def _keep_to_checkpoint(self, extra: dict[str, Any]) -> None:
        """Leaves out what a checkpoint lacks, provided that its reader does not miss it."""
        ties = _ties_in_checkpoint(self._module)
        self._expect_equal(
            ties.items(),
            "the model's config ties them, so an engine would load only one. Build the learner "
            "and the engine with tie_word_embeddings=False",
        )
        for name in (name for name, first in ties.items() if first in self._sources):
            self._sources.pop(name, None)
        for name, value in list(extra.items()):
            if value is None:
                del extra[name]
            elif not isinstance(value, torch.Tensor):
                raise ValueError(
                    f"pull_weights: a checkpoint has only tensors, but `{name}` is a "
                    f"{type(value).__name__}; keep it in a buffer, or leave out checkpoint_names"
                )

    def _expect_equal(self, ties: Iterable[tuple[str, str]], problem: str) -> None:
        for names in ties:
            if not self._sources.keys() >= set(names):
                continue
            one, other = (self._sources[name] for name in names)
            is_same = one.tensor is other.tensor and one.additions == other.additions
            if not is_same and not torch.equal(one.whole(), other.whole()):
                raise ValueError(
                    f"pull_weights: `{names[0]}` and `{names[1]}` differ in the learner's policy, "
                    f"but {problem}"
                )


def _encoded(name: str, value: object) -> bytes:
    try:
        return codec.encode(on_host(value))
    except TypeError as error:
        raise TypeError(f"pull_weights, for `{name}` of the state_dict: {error}") from None


def _expect_adapters(own: Iterable[tuple[str, str]], theirs: dict[str, str]) -> None:
    for path, applied in own:
        if theirs.get(path, applied) != applied:
            raise ValueError(
                f"pull_weights: `{path}` applies {applied} in the learner, and {theirs[path]} in "
                "the generator; call set_adapter() there, or pull with lora='merged'"
            )


def _ties_in_checkpoint(module: Any) -> dict[str, str]:
    """Returns the tensors that a checkpoint's reader takes from others, with those others."""
    if not hasattr(module, "base_model_prefix") or hasattr(module, "get_base_model"):
        raise TypeError(
            "pull_weights: checkpoint_names needs a model of transformers, or one of PEFT with "
            f"lora='merged'; found {type(module).__name__}"
        )
    if not getattr(module.config, "tie_word_embeddings", True):
        return {}
    if hasattr(module, "all_tied_weights_keys"):
        return dict(module.all_tied_weights_keys)
    names = {each: f"{path}.weight" for path, each in module.named_modules()}  # transformers 4
    head = module.get_output_embeddings()
    return {} if head is None else {names[head]: names[module.get_input_embeddings()]}


def _with_checkpoint_names(module: Any, weights: Iterator[Weight]) -> Iterator[Weight]:
    """Undoes what transformers has renamed or fused on loading, as its `save_pretrained` does."""
    if importlib.import_module("transformers").__version__.startswith("4."):
        yield from weights  # That release loads a checkpoint as it is.
        return
    loading = importlib.import_module("transformers.core_model_loading")
    for _, group in itertools.groupby(weights, lambda each: _LAYER.findall(each.name)[:1]):
        layer = list(group)
        is_trained = any(each.is_trained for each in layer)
        tensors = loading.revert_weight_conversion(module, {x.name: x.tensor for x in layer})
        yield from (Weight(name, tensor, is_trained) for name, tensor in tensors.items())
