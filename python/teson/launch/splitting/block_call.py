"""Runs one call of a transformer block on this rank's tokens."""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from teson.launch.compat import Original
from teson.launch.state.values import digest, leaves_of, map_leaves

from . import attention, group
from .split_tensor import TOKENS, joined, own_tokens

# These arguments have a value for each token, along the given dimension. A block that uses another
# such argument outside its attention function fails its check.
_BY_TOKEN = {"position_embeddings": -2, "position_ids": -1, "cache_position": -1}


@functools.cache
def _parameters_of(forward: Original) -> list[str]:
    return list(inspect.signature(forward).parameters)[1:]


@functools.cache
def _takes_any_keyword(forward: Original) -> bool:
    parameters = inspect.signature(forward).parameters.values()
    return any(each.kind == each.VAR_KEYWORD for each in parameters)


class BlockCall:
    """A block's arguments by name. The first is the hidden states."""

    def __init__(
        self, block: torch.nn.Module, positional: tuple[Any, ...], keywords: dict[str, Any]
    ) -> None:
        self.block = block
        self._names = _parameters_of(type(block).forward)
        self._positional = len(positional)  # Reentrant checkpointing needs them to stay so.
        self.arguments = dict(zip(self._names, positional)) | keywords
        self.hidden = self.arguments.pop(self._names[0])
        self.cuts_layers = False  # whether to split the call by tensor parallelism
        self.mixer: torch.nn.Module | None = None  # the child that is to get all tokens

    def map_tokens(self, function: Callable[[Tensor, int], Tensor]) -> dict[str, Any]:
        """Returns the arguments, with `function` applied to each tensor that goes by token.

        The function also gets the dimension of the tokens."""
        arguments = dict(self.arguments)
        for name in arguments.keys() & _BY_TOKEN.keys():
            along = functools.partial(_if_tensor, function, _BY_TOKEN[name])
            arguments[name] = map_leaves(along, arguments[name])
        return arguments

    def run(self, forward: Original, hidden: Tensor, arguments: dict[str, Any]) -> Any:
        keywords = {self._names[0]: hidden, **arguments}
        positional = list(map(keywords.pop, self._names[: self._positional]))
        sequence = keywords.get(attention.KEYWORD, attention.running)
        if not _takes_any_keyword(type(self.block).forward):
            keywords.pop(attention.KEYWORD, None)
        with attention.within(sequence):
            return forward(*positional, **keywords)

    def split(self, stand_in: Original | None = None) -> tuple[Tensor, dict[str, Any]]:
        """Returns the hidden states and the other arguments for this rank's tokens."""
        arguments = dict(self.arguments) if self.cuts_layers else self.map_tokens(_own_part)
        arguments[attention.KEYWORD] = attention.Sequence(
            length=self.hidden.size(TOKENS),
            positions=self.arguments.get("position_ids"),
            cuts_layers=self.cuts_layers,
            mixer=self.mixer,
            has_gradient=torch.is_grad_enabled(),
            thread=threading.get_ident(),
            stand_in=stand_in,
        )
        return own_tokens(self.hidden), arguments

    def join(self, output: Any) -> Any:
        """Returns the block's result for all tokens, given that for this rank's."""
        length = self.hidden.size(TOKENS)
        if isinstance(output, Tensor):
            return joined(output, length)
        if leaves_of(output[1:]):
            raise ValueError("it returns more than its hidden states")
        return type(output)((joined(output[0], length), *output[1:]))


def _if_tensor(function: Callable[[Tensor, int], Tensor], dim: int, leaf: object) -> object:
    return function(leaf, dim) if isinstance(leaf, Tensor) else leaf


def _own_part(tensor: Tensor, dim: int) -> Tensor:
    if not tensor.requires_grad:
        return group.current.own_part(tensor, dim)
    return own_tokens(tensor.movedim(dim, 0)[None])[0].movedim(0, dim)


@contextmanager
def own_random_numbers(device: torch.device) -> Iterator[None]:
    """Lets each rank draw other dropout masks, and leaves the generator equal on all ranks.

    The masks follow from the generator's state alone, so a recomputation draws them again. A block
    that draws nothing leaves that state as it was."""
    is_gpu = device.type == "cuda"
    generator = torch.cuda.default_generators[device.index] if is_gpu else torch.default_generator
    outer = generator.get_state()
    seed = digest(outer) >> 2
    first = generator.manual_seed(seed + 1 + group.current.rank).get_state()
    try:
        yield
    finally:
        has_drawn = not torch.equal(first, generator.get_state())
        generator.set_state(outer)
        if has_drawn:  # The next block must get another seed.
            torch.rand((), generator=generator, device=generator.device)
