"""The learner's side of a transfer, which runs on its leader between two calls."""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable, Iterator

import torch

from teson.launch.serving.worker import steps_taken

from . import broadcasts
from .forms import Policy
from .protocol import TASTES_MAX, Offer, Request, Status, Taste, taste_of
from .tensors import checksum, gpu_among, name_of, state_of, tensors_of
from .versions import Version, dtype_for

# While generators have yet to take so many bytes of older versions, no new version is copied.
BACKLOG_BYTES_MAX = 4 << 30
# The learner has no such module, or the generator's form cannot express it.
REFUSALS = AttributeError, TypeError, ValueError


class Sender:
    """Keeps the latest version that each kind of generator has asked for, to send only changes."""

    def __init__(self, number_of: Callable[[torch.nn.Module], int | None]) -> None:
        self._number_of = number_of
        self.versions: dict[Taste, Version] = {}  # Other threads may read it.
        self._alive = weakref.WeakSet[Version]()

    def send(self, learner: object, name: str, requests: list[Request]) -> Status:
        """Sends the module that is the learner's attribute `name`, as it is now."""
        module = _module_of(learner, name)
        first = requests[0]
        gpu = gpu_among(tensor.device for tensor in tensors_of(state_of(module)).values())
        # A module's shapes are checked first, and other forms learn theirs only on the way.
        knows_shapes = not (first.form.renames and any(each.is_module for each in requests))
        if gpu and knows_shapes and broadcasts.can_serve(gpu, requests):
            policy = Policy(module, first.form)
            offer = Offer(self._number_of(module), policy.shapes, policy.extra_state)
            return broadcasts.send(gpu, requests, offer, _wanted(policy, requests))
        if self.has_backlog():
            return Status.BUSY
        tastes = [taste_of(name, each) for each in requests]
        for taste in dict.fromkeys(tastes):
            alike = [request for request, own in zip(requests, tastes) if own == taste]
            version = self.renew(learner, taste, alike)
            for request in alike:
                version.send(request)
        return Status.SENT

    def renew(self, learner: object, taste: Taste, requests: list[Request]) -> Version:
        module = _module_of(learner, taste.name)
        earlier = self.versions.get(taste)
        version = Version(module, taste, self._number_of(module), earlier, requests)
        self._alive.add(version)
        others = [pair for pair in self.versions.items() if pair[0] != taste]
        self.versions = dict([*others, (taste, version)][-TASTES_MAX:])
        return version

    def may_be_outdated(self, learner: object) -> bool:
        """Whether a buffer, the extra state or the active adapter of some version has changed."""
        versions = self.versions.items()
        try:
            return any(x.may_be_outdated(_module_of(learner, taste.name)) for taste, x in versions)
        except REFUSALS:
            return True

    def has_backlog(self) -> bool:
        older = {key: size for each in list(self._alive) for key, size in each.copies().items()}
        for version in self.versions.values():
            for key in version.copies():
                older.pop(key, None)
        return sum(older.values()) > BACKLOG_BYTES_MAX


_senders = weakref.WeakKeyDictionary[torch.nn.Module, Sender]()


def send_from_ordinary_actor(learner: object, name: str, requests: list[Request]) -> Status:
    sender = _senders.setdefault(_module_of(learner, name), Sender(lambda _: steps_taken()))
    return sender.send(learner, name, requests)


def _module_of(learner: object, name: str) -> torch.nn.Module:
    module = operator.attrgetter(name)(learner)
    if not isinstance(module, torch.nn.Module):
        raise TypeError(
            f"pull_weights: expected a torch.nn.Module in {type(learner).__name__}.{name}, found "
            f"{type(module).__name__}"
        )
    return module


def _wanted(policy: Policy, requests: list[Request]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields what trains, and each other tensor that some generator of a broadcast lacks."""
    form = requests[0].form
    for weight in policy.weights():
        held = [request.held.get(weight.name) for request in requests]
        dtypes = [dtype_for(weight, form, each and each.dtype) for each in held]
        is_had = not weight.is_trained and all(
            each
            and each.dtype == name_of(dtype)
            and each.checksum == checksum(weight.tensor.to(dtype), on_cpu=False)
            for each, dtype in zip(held, dtypes)
        )
        if not is_had:
            yield (
                weight.name,
                weight.tensor.to(dtypes[0]) if len(set(dtypes)) == 1 else weight.tensor,
            )
