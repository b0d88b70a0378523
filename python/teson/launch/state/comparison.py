"""The digests of kept state that workers compare in every step.

They are never stored, and so are free to be quick. A witness has StateRegistry.fingerprint.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from teson.launch import NamedObjects, Refusal

from .model_index import ModelIndex
from .registry import UncomparedState, state_of
from .values import SAMPLED_ABOVE, Digests, checksums, digest, sampled

_DIGEST_PARTS = 8  # ShardedState::digest_parts


class _Outline:
    """Divides one object's state into its tensors and all the rest.

    Most state is tensors in dicts, which this walks without a call for each tensor."""

    def __init__(self, addresses: dict[int, str], step: int, is_whole: bool) -> None:
        """Long containers are sampled unless `is_whole`."""
        self._addresses = addresses
        self._step = step
        self._entries_max = math.inf if is_whole else SAMPLED_ABOVE
        self._keys: list[Any] = []
        self._others: list[object] = []
        self.tensors: list[torch.Tensor] = []

    def walk(self, values: Iterable[object]) -> None:
        for value in values:
            if isinstance(value, torch.Tensor):
                self.tensors.append(value)
            elif isinstance(value, (dict, Mapping)) and len(value) <= self._entries_max:
                self._keys += len(self.tensors), len(value), *value
                self.walk(value.values())
            else:
                self._others += len(self.tensors), sampled(value, self._step, self._addresses)

    def finish(self) -> int:
        """Returns the digest of the rest, whose own tensors join the others."""
        names = [self._addresses.get(key, key) for key in self._keys]
        return digest((repr(names), len(self.tensors), self._others), self.tensors)


class ComparedState:
    """The kept objects at one step. `outlines` has a digest of each, without its tensors."""

    def __init__(self, objects: NamedObjects, index: ModelIndex, step: int) -> None:
        self._step = step
        self._tensors: dict[str, list[torch.Tensor]] = {}
        self.outlines: Digests = {}
        for name, kept in objects.items():
            if isinstance(kept, UncomparedState):
                continue
            state = index.weights[name] if name in index.weights else state_of(kept)
            outline = _Outline(index.names_by_id, step, is_whole=name in index.weights)
            try:
                outline.walk([state])
            except RecursionError:
                raise Refusal(
                    f"the state of {name} contains itself, and so cannot be saved; "
                    "refer to its parts by keys or indices instead"
                ) from None
            self.outlines[f"the state of {name}"] = outline.finish()
            self._tensors[name] = outline.tensors

    def tensor_digests(self, all_tensors: bool) -> Digests:
        """Returns a digest of each object's tensors, or of the eighth that is due in this step."""
        digests = {}
        for name, tensors in self._tensors.items():
            due = tensors if all_tensors else tensors[self._step % _DIGEST_PARTS :: _DIGEST_PARTS]
            shapes = [each.shape for each in due]
            digests[f"the tensors of {name}"] = digest(repr((checksums(due), shapes)))
        return digests
