"""Computes the digests of kept state that workers compare in every step.

These digests are never stored, so their definition may change for the sake of speed. A witness
(step/witness.py) stores StateRegistry.fingerprint instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from teson.launch import NamedObjects, Refusal
from teson.launch.tensor.elements import checksums, hashes, is_ordinary

from .model_index import ModelIndex
from .registry import UncomparedState, saves_no_attributes, state_of
from .values import SAMPLED_ABOVE, Digests, digest, hash_text, sampled

_DIGEST_PARTS = 8  # This number matches ShardedState::digest_parts in C++.


def _are_all(values: Iterable[object], base: type) -> bool:
    return all(issubclass(cls, base) for cls in set(map(type, values)))


class _Outline:
    """Divides one object's state into its tensors and all other values.

    Most state is tensors in dicts, which the walk collects without a function call per tensor."""

    def __init__(self, addresses: dict[int, str], step: int) -> None:
        self._addresses = addresses
        self._step = step
        self._keys: list[Any] = []
        self._others: list[object] = []
        self.tensors: list[torch.Tensor] = []

    def walk(self, values: Iterable[object]) -> None:
        for value in values:
            if isinstance(value, torch.Tensor):
                self.tensors.append(value)
            elif isinstance(value, (dict, Mapping)) and len(value) <= SAMPLED_ABOVE:
                self._keys += len(self.tensors), len(value), *value
                self.walk(value.values())
            else:
                self._others += len(self.tensors), sampled(value, self._step, self._addresses)

    def add_entries(self, keys: Iterable[object], values: Collection[Any]) -> None:
        """Adds all the given entries. Unlike `walk`, this method does not sample a long dict."""
        self._keys += keys
        if _are_all(values, torch.Tensor):
            self.tensors += values
        else:
            self.walk(values)

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Adds the optimizer's state, without the copying that `state_dict` would do."""
        for group in optimizer.param_groups:
            self._keys += map(self._addresses.get, map(id, group["params"]))
            self.walk([{key: value for key, value in group.items() if key != "params"}])
        states = optimizer.state.values()
        self._keys += map(self._addresses.get, map(id, optimizer.state))
        self._keys += map(len, states)
        values = itertools.chain.from_iterable(map(dict.values, states))
        self.add_entries(itertools.chain.from_iterable(states), list(values))

    def finish(self) -> int:
        """Returns the digest of the other values, and adds tensors within them to `tensors`."""
        names = list(map(self._addresses.get, self._keys, self._keys))
        return digest((hash_text(repr(names)), len(self.tensors), self._others), self.tensors)


def _is_ordinary_optimizer(kept: Any) -> bool:
    """Whether the optimizer's `state_dict` has only the groups, and a dict for each parameter."""
    if not saves_no_attributes(kept) or "state_dict" in vars(kept):
        return False
    if any(vars(kept).get(f"_optimizer_state_dict_{when}_hooks") for when in ("pre", "post")):
        return False
    return _are_all(kept.state, torch.Tensor) and _are_all(kept.state.values(), dict)


class ComparedState:
    """The kept objects at one step. `outlines` has each object's digest, without tensors."""

    def __init__(self, objects: NamedObjects, index: ModelIndex, step: int) -> None:
        self._step = step
        self._tensors: dict[str, list[torch.Tensor]] = {}
        self.outlines: Digests = {}
        for name, kept in objects.items():
            if isinstance(kept, UncomparedState):
                continue
            outline = _Outline(index.names_by_id, step)
            try:
                if name in index.weights:
                    outline.add_entries(index.weights[name], index.weights[name].values())
                elif _is_ordinary_optimizer(kept):
                    outline.add_optimizer(kept)
                else:
                    outline.walk([state_of(kept)])
            except RecursionError:
                if isinstance(kept, (dict, list)):  # The graph saves it, but it is not compared.
                    continue
                raise Refusal(
                    f"the state of {name} contains itself, and so cannot be saved; "
                    "refer to its parts by keys or indices instead"
                ) from None
            self.outlines[f"the state of {name}"] = outline.finish()
            self._tensors[name] = outline.tensors

    def unsharded_digests(self) -> Digests:
        """Returns a digest of those tensors of each object that every shard has whole."""
        tensors = self._tensors.items()
        return {name: digest(hashes(filter(is_ordinary, each))) >> 1 for name, each in tensors}

    def tensor_digests(self, all_tensors: bool) -> Digests:
        """Returns a digest of each object's tensors, or of the eighth that is due in this step."""
        turn = (
            slice(None) if all_tensors else slice(self._step % _DIGEST_PARTS, None, _DIGEST_PARTS)
        )
        due = {name: tensors[turn] for name, tensors in self._tensors.items()}
        # Each call of `checksums` waits for the device, and for the other shards.
        sums = iter(checksums(itertools.chain.from_iterable(due.values())))
        digests = {}
        for name, tensors in due.items():
            described = [(next(sums), tuple(each.shape)) for each in tensors]
            digests[f"the tensors of {name}"] = hash_text(repr(described))
        return digests
