"""The digests of kept state that workers compare in every step.

They are never stored, and so are free to be quick. A witness has StateRegistry.fingerprint.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from teson.launch import NamedObjects

from .model_index import ModelIndex
from .registry import UncomparedState, state_of
from .values import SAMPLED_ABOVE, Digests, checksums, digest, sampled

_DIGEST_PARTS = 8  # ShardedState::digest_parts


class ComparedState:
    """The kept objects at one step. `outlines` has a digest of each, without its tensors."""

    def __init__(self, objects: NamedObjects, index: ModelIndex, step: int) -> None:
        self._addresses = index.names_by_id
        self._step = step
        self._tensors: dict[str, list[torch.Tensor]] = {}
        self.outlines: Digests = {}
        for name, kept in objects.items():
            if not isinstance(kept, UncomparedState):
                state = index.weights[name] if name in index.weights else state_of(kept)
                self._tensors[name] = []
                outline = self._outline(state, self._tensors[name], name in index.weights)
                self.outlines[f"the state of {name}"] = outline

    def _outline(self, state: object, tensors: list[torch.Tensor], is_whole: bool) -> int:
        """Returns the digest, and fills `tensors`. Long containers are sampled unless `is_whole`.

        Most state is tensors in dicts, which this walks without a call for each."""
        keys: list[object] = []
        others = []
        pending = [state]
        for value in pending:
            if isinstance(value, torch.Tensor):
                tensors.append(value)
            elif isinstance(value, (dict, Mapping)) and (is_whole or len(value) <= SAMPLED_ABOVE):
                keys += len(tensors), len(value), *value
                pending += value.values()
            else:
                others.append((len(tensors), sampled(value, self._step, self._addresses)))
        names = [self._addresses.get(key, key) for key in keys]  # type: ignore[call-overload]
        return digest((repr(names), len(tensors), others), tensors)

    def tensor_digests(self, all_tensors: bool) -> Digests:
        """Returns a digest of each object's tensors, or of the eighth that is due in this step."""
        digests = {}
        for name, tensors in self._tensors.items():
            due = tensors if all_tensors else tensors[self._step % _DIGEST_PARTS :: _DIGEST_PARTS]
            shapes = [each.shape for each in due]
            digests[f"the tensors of {name}"] = digest(repr((checksums(due), shapes)))
        return digests
