"""Where a generator puts the tensors that it receives."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch

from . import deltas
from .protocol import Form, Held, Offer
from .tensors import checksum, gpu_among, name_of, tensors_of

Tensors = Iterator[tuple[str, torch.Tensor]]
Arrivals = Iterator[tuple[str, torch.Tensor | deltas.Delta]]


class Target:
    """Hands the tensors to a function of the user's, as they arrive."""

    is_module = False

    def __init__(self, function: Callable[[Tensors], object]) -> None:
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

    def __init__(self, function: Any, cache: dict[str, torch.Tensor]) -> None:
        super().__init__(function)
        self._tensors = cache
        self.gpu = None

    def load(self, offer: Offer, arrivals: Arrivals) -> None:
        for name, arrival in arrivals:
            if isinstance(arrival, deltas.Delta):
                with torch.inference_mode():
                    deltas.apply(arrival, self._tensors[name])
            else:
                self._tensors[name] = arrival
        names = (name for name in offer.shapes if name in self._tensors)
        super().load(offer, ((name, self._tensors[name]) for name in names))


class _Model(Target):
    """Writes the tensors into a module."""

    is_module = True

    def __init__(self, module: torch.nn.Module, form: Form) -> None:
        self.module = module
        self._tensors = tensors_of(module)
        self._gets_a_part = form.renames and form.skips_frozen
        self.gpu = gpu_among(tensor.device for tensor in self._tensors.values())
        own = set(map(id, itertools.chain(module.parameters(), module.buffers())))
        for name, tensor in self._tensors.items():
            if id(tensor) not in own or tensor.is_meta:
                raise TypeError(
                    f"pull_weights cannot write to `{name}` of the state_dict, which is a copy or "
                    "on the meta device; pass a function that loads the tensors as `into`"
                )

    def load(self, offer: Offer, arrivals: Arrivals) -> None:
        self._check(offer.shapes)
        for name, arrival in arrivals:
            with torch.inference_mode():  # The model may have been built in this mode.
                if isinstance(arrival, deltas.Delta):
                    deltas.apply(arrival, self._tensors[name])
                else:
                    self._tensors[name].copy_(arrival)

    def _check(self, shapes: dict[str, tuple[int, ...]]) -> None:
        own = {name: tuple(tensor.shape) for name, tensor in self._tensors.items()}
        for name in shapes if self._gets_a_part else (*shapes, *own):
            if shapes.get(name) != own.get(name):
                raise ValueError(
                    f"pull_weights: `{name}` is {shapes.get(name, 'missing')} in the learner and "
                    f"{own.get(name, 'missing')} here; build the same model, or pass a function "
                    "that loads the tensors as `into`"
                )


def target_for(into: Any, form: Form, cache: dict[str, torch.Tensor] | None) -> Target:
    if not isinstance(into, torch.nn.Module):
        return Target(into) if cache is None else _Cache(into, cache)
    if form.dtype or form.checkpoint_names or form.lora == "apart" or cache is not None:
        raise ValueError(
            "pull_weights: a module has its own dtypes, names and tensors, so dtype, "
            "checkpoint_names, lora='apart' and cache need a function as `into`"
        )
    return _Model(into, form)
