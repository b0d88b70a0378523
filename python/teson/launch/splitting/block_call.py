"""Runs one call of a transformer block on this rank's tokens."""

from __future__ import annotations

import copy
import functools
import inspect
import threading
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from teson.launch.compat import Original
from teson.launch.state.values import digest, leaves_of, map_leaves

from . import attention, group
from .split_tensor import TOKENS, gathered, joined, own_tokens

# These arguments have a value for each token, along the given dimension. So has an argument that is
# shaped like the hidden states. A block that does not use them in that way fails its check.
_BY_TOKEN = {"position_embeddings": -2, "position_ids": -1, "cache_position": -1}
# A split block may write tensors to a mapping among its arguments, as Gemma 4 does with the keys
# and values that later blocks share. Such a *carried* tensor has its tokens' dimension here.
_DIM = "_teson_token_dim"
Carried = dict[tuple[str, object], list[int]]  # those dimensions, by the argument and the key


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
        self.carried: Carried = {}
        # The block gets a copy of each mapping. This has the copy and its first entries, by name.
        self._mappings: dict[str, tuple[MutableMapping[Any, Any], dict[Any, Any]]] = {}

    def map_tokens(self, function: Callable[[Tensor, int], Tensor]) -> dict[str, Any]:
        """Returns the arguments, with `function` applied to the positions and their embeddings.

        The function also gets the dimension of the tokens."""
        arguments = dict(self.arguments)
        for name in arguments.keys() & _BY_TOKEN.keys():
            along = functools.partial(_if_tensor, function, _BY_TOKEN[name])
            arguments[name] = map_leaves(along, arguments[name])
        return arguments

    def map_all_tokens(self, function: Callable[[Tensor, int], Tensor]) -> dict[str, Any]:
        """Works like `map_tokens`, for all tensors that go by token. It copies each mapping."""
        return self.map_tokens(function) | self._map_other_tokens(function)

    def _map_other_tokens(self, function: Callable[[Tensor, int], Tensor]) -> dict[str, Any]:
        def map_carried(leaf: Any) -> object:
            dim = getattr(leaf, _DIM)
            return _carried(function(leaf, dim), dim)

        found: dict[str, Any] = {}
        for name, value in self.arguments.items():
            if name in _BY_TOKEN:
                continue
            if isinstance(value, Tensor):
                is_alike = value.ndim == 3 and value.shape[:2] == self.hidden.shape[:2]
                if is_alike and value.is_floating_point():
                    found[name] = function(value, TOKENS)
            elif isinstance(value, MutableMapping):
                found[name] = copy.copy(value)
                for key, entry in value.items():
                    if (leaves := leaves_of(entry)) and all(hasattr(x, _DIM) for x in leaves):
                        found[name][key] = map_leaves(map_carried, entry)
        return found

    def layout(self) -> tuple[str, ...]:
        """Names the arguments that go by token because of their shapes, and the mappings."""
        return tuple(self._map_other_tokens(lambda tensor, _: tensor))

    def trained_input(self) -> str:
        """Names an argument that each rank has whole, and whose gradient would differ by rank."""
        rest = self.arguments if self.cuts_layers else self.map_tokens(_detached)
        for name, value in (rest | self._map_other_tokens(_detached)).items():
            if any(isinstance(each, Tensor) and each.requires_grad for each in leaves_of(value)):
                return f"its input `{name}` needs a gradient"
        return ""

    def run(self, forward: Original, hidden: Tensor, arguments: dict[str, Any]) -> Any:
        keywords = {self._names[0]: hidden, **arguments}
        positional = list(map(keywords.pop, self._names[: self._positional]))
        sequence = keywords.get(attention.KEYWORD, attention.running)
        if not _takes_any_keyword(type(self.block).forward):
            keywords.pop(attention.KEYWORD, None)
        with attention.within(sequence):
            return forward(*positional, **keywords)

    def unsplit(self) -> tuple[Tensor, dict[str, Any]]:
        """Works like `split`, for all tokens."""
        return self.hidden, self._watching(self.map_all_tokens(lambda tensor, _: tensor))

    def _watching(self, arguments: dict[str, Any]) -> dict[str, Any]:
        mappings = ((k, x) for k, x in arguments.items() if isinstance(x, MutableMapping))
        self._mappings = {name: (each, dict(each)) for name, each in mappings}
        return arguments

    def written(self) -> dict[tuple[str, object], object]:
        """Returns what the block has written to its copies of mappings, or None for a deletion."""
        return {
            (name, key): mapping.get(key)
            for name, (mapping, first) in self._mappings.items()
            for key in first | dict(mapping)
            if mapping.get(key) is not first.get(key)
        }

    def split(self) -> tuple[Tensor, dict[str, Any]]:
        """Returns the hidden states and the other arguments for this rank's tokens."""
        arguments = dict(self.arguments) if self.cuts_layers else self.map_tokens(_own_part)
        arguments = self._watching(arguments | self._map_other_tokens(_own_part))
        arguments[attention.KEYWORD] = attention.Sequence(
            length=self.hidden.size(TOKENS),
            positions=self.arguments.get("position_ids"),
            cuts_layers=self.cuts_layers,
            mixer=self.mixer,
            has_gradient=torch.is_grad_enabled(),
            thread=threading.get_ident(),
        )
        return own_tokens(self.hidden), arguments

    def join(self, output: Any) -> Any:
        """Returns the block's result for all tokens, given that for this rank's."""
        length = self.hidden.size(TOKENS)
        for (name, key), entry in self.written().items():
            if (name, key) not in self.carried:
                raise ValueError(f"it writes to {name}[{key!r}], unlike in its check")
            whole = functools.partial(_whole_carried, iter(self.carried[name, key]), length)
            self.arguments[name][key] = map_leaves(whole, entry)
        if isinstance(output, Tensor):
            return joined(output, length)
        if leaves_of(output[1:]):
            raise ValueError("it returns more than its hidden states")
        return type(output)((joined(output[0], length), *output[1:]))


def _if_tensor(function: Callable[[Tensor, int], Tensor], dim: int, leaf: object) -> object:
    return function(leaf, dim) if isinstance(leaf, Tensor) else leaf


def _detached(tensor: Tensor, _: int) -> Tensor:
    return tensor.detach()


def _carried(tensor: Tensor, dim: int) -> Tensor:
    setattr(tensor, _DIM, dim)
    return tensor


def _whole_carried(dims: Iterator[int], length: int, own: Tensor) -> Tensor:
    dim = next(dims)
    return _carried(gathered(joined(own.movedim(dim, 0)[None], length))[0].movedim(0, dim), dim)


def _own_part(tensor: Tensor, dim: int) -> Tensor:
    if not tensor.requires_grad:
        return group.current.own_part(tensor, dim)
    return own_tokens(tensor.movedim(dim, 0)[None])[0].movedim(0, dim)


def own_random_numbers(device: torch.device) -> AbstractContextManager[None]:
    """Lets each rank draw other dropout masks, and leaves the generator equal on all ranks.

    The masks follow from the generator's state alone, so a recomputation draws them again."""
    generator = _generator_of(device)
    return seeded(generator, (digest(generator.get_state()) >> 2) + 1 + group.current.rank)


def shared_random_numbers(device: torch.device) -> AbstractContextManager[None]:
    """Within `own_random_numbers`, lets all ranks draw the same numbers."""
    generator = _generator_of(device)
    return seeded(generator, generator.initial_seed() - 1 - group.current.rank)


@contextmanager
def seeded(generator: torch.Generator, seed: int) -> Iterator[None]:
    """Code that draws nothing leaves the generator's state as it was."""
    outer = generator.get_state()
    first = generator.manual_seed(seed).get_state()
    try:
        yield
    finally:
        has_drawn = not torch.equal(first, generator.get_state())
        generator.set_state(outer)
        if has_drawn:  # The next block must get another seed.
            torch.rand((), generator=generator, device=generator.device)


def _generator_of(device: torch.device) -> torch.Generator:
    is_gpu = device.type == "cuda"
    return torch.cuda.default_generators[device.index] if is_gpu else torch.default_generator
