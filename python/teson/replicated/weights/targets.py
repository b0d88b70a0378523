"""Where a generator puts the tensors that it receives."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch

from . import adapters, deltas
from .protocol import Form, Held, Offer
from .tensors import EXTRA_STATE, checksum, gpu_among, name_of, state_of, tensors_of

# An entry is a tensor or a Delta, or else the value of one of the offer's extra states.
Arrivals = Iterator[tuple[str, Any]]


class Target:
    """Hands the tensors to a function of the user's, as they arrive."""

    is_module = False

    def __init__(self, function: Callable[[Arrivals], object], form: Form) -> None:
        self.form = form  # to ask the learner for
        self._function = function
        self._tensors: dict[str, torch.Tensor] = {}  # what this generator has
        owner = getattr(function, "__self__", None)
        # This module must not run while it has a part of a version.
        self.module = owner if isinstance(owner, torch.nn.Module) else None
        is_on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        self.gpu = gpu_among([torch.device(torch.cuda.current_device())] if is_on_gpu else [])

    @property
    def hashes_on_cpu(self) -> bool:
        return all(each.is_cpu for each in self._tensors.values())

    def held(self) -> dict[str, Held]:
        on_cpu = self.hashes_on_cpu
        return {
            name: Held(name_of(each.dtype), tuple(each.shape), checksum(each, on_cpu))
            for name, each in self._tensors.items()
        }

    def load(self, offer: Offer, arrivals: Any) -> None:
        self._function(arrivals)
        if left := next(arrivals, None):
            raise RuntimeError(f"pull_weights: the function `into` has stopped before `{left[0]}`")


class _Cache(Target):
    """Updates the user's copy in host memory, and only then hands all its tensors to a function."""

    def __init__(self, function: Any, form: Form, cache: dict[str, torch.Tensor]) -> None:
        super().__init__(function, form)
        self._tensors = cache
        self.gpu = None

    def load(self, offer: Offer, arrivals: Arrivals) -> None:
        extra = {}
        for name, arrival in arrivals:
            if name in offer.extra_state:
                extra[name] = arrival
            elif isinstance(arrival, deltas.Delta):
                with torch.inference_mode():
                    deltas.apply(arrival, self._tensors[name])
            else:
                self._tensors[name] = arrival
        tensors = {name: self._tensors[name] for name in offer.shapes if name in self._tensors}
        super().load(offer, iter((tensors | extra).items()))


class _Model(Target):
    """Writes the tensors and the extra state into a module."""

    is_module = True
    module: torch.nn.Module

    def __init__(self, module: torch.nn.Module, form: Form) -> None:
        self.module = module
        state = state_of(module)
        self._tensors = tensors_of(state)
        self._extra = state.keys() - self._tensors.keys()
        self._gets_a_part = form.renames and form.skips_frozen
        self.gpu = gpu_among(tensor.device for tensor in self._tensors.values())
        own = set(map(id, itertools.chain(module.parameters(), module.buffers())))
        for name, value in state.items():
            if not name.endswith(EXTRA_STATE) and (id(value) not in own or value.is_meta):
                raise TypeError(
                    f"pull_weights cannot write to `{name}` of the state_dict, which is a copy or "
                    "on the meta device; pass a function that loads the tensors as `into`"
                )
        self.form = form._replace(ties=_ties_in(self._tensors), adapters=adapters.in_use(module))

    def load(self, offer: Offer, arrivals: Arrivals) -> None:
        self._check(offer)
        for name, arrival in arrivals:
            if name in self._extra:
                self.module.get_submodule(name.rpartition(".")[0]).set_extra_state(arrival)
                continue
            with torch.inference_mode():  # The model may have been built in this mode.
                if isinstance(arrival, deltas.Delta):
                    deltas.apply(arrival, self._tensors[name])
                else:
                    self._tensors[name].copy_(arrival)

    def _check(self, offer: Offer) -> None:
        shapes = {name: tuple(tensor.shape) for name, tensor in self._tensors.items()}
        own = shapes | dict.fromkeys(self._extra, "extra state")
        offered = offer.shapes | dict.fromkeys(offer.extra_state, "extra state")
        for name in offered if self._gets_a_part else (*offered, *own):
            if offered.get(name) != own.get(name):
                raise ValueError(
                    f"pull_weights: `{name}` is {offered.get(name, 'missing')} in the learner and "
                    f"{own.get(name, 'missing')} here; build the same model, or pass a function "
                    "that loads the tensors as `into`"
                )


def _ties_in(tensors: dict[str, torch.Tensor]) -> tuple[tuple[str, str], ...]:
    """Pairs each tensor's name with the first name that has the same memory, if that is another."""
    firsts: dict[object, str] = {}
    ties = []
    for name, tensor in tensors.items():
        memory = tensor.device, tensor.data_ptr() or id(tensor), tensor.shape, tensor.stride()
        if (first := firsts.setdefault(memory, name)) != name:
            ties.append((name, first))
    return tuple(ties)


def target_for(into: Any, form: Form, cache: dict[str, torch.Tensor] | None) -> Target:
    if not isinstance(into, torch.nn.Module):
        return Target(into, form) if cache is None else _Cache(into, form, cache)
    if form.dtype or form.checkpoint_names or form.lora == "apart" or cache is not None:
        raise ValueError(
            "pull_weights: a module has its own dtypes, names and tensors, so dtype, "
            "checkpoint_names, lora='apart' and cache need a function as `into`"
        )
    return _Model(into, form)
