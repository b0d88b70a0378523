"""Counts how often each of an actor's modules has been updated."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from teson.launch import StateDict
from teson.launch.calls import Call
from teson.launch.compat import TORCH
from teson.launch.state.registry import StateRegistry
from teson.launch.tensor.elements import checksums
from teson.launch.tensor.sharded_tensor import ShardedTensor

_DATA = vars(torch._C.TensorBase)["data"]


def version_of(tensor: torch.Tensor) -> int:
    """Returns a number that changes with each write, except for one through `.data`."""
    if isinstance(tensor, ShardedTensor):
        return tensor.backing.version
    return 0 if tensor.is_inference() else tensor._version


class UpdateCounts:
    """Each optimizer step is an update of the modules whose parameters have gradients. A call that
    changes a module's parameters in another way, as a moving average does, is one update.

    The counts are the same on all workers, and in a replay."""

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self._counts = collections.Counter[str]()  # by the module's name in the registry
        self._sums = self._checksums()
        self._steps = collections.Counter[str]()  # within the running call
        self.has_written = False  # whether the latest call may have changed a parameter
        self._exposed: set[int] = set()  # the ids of the parameters whose `.data` the call has used
        register_optimizer_step_post_hook(self._on_step)
        TORCH.replace("torch.nn:Parameter.data", property(self._get_data, self._set_data))

    def _get_data(self, parameter: torch.Tensor) -> object:
        self._exposed.add(id(parameter))
        return _DATA.__get__(parameter)

    def _set_data(self, parameter: torch.Tensor, data: torch.Tensor) -> None:
        self._exposed.add(id(parameter))
        _DATA.__set__(parameter, data)

    def _parameters(self) -> dict[torch.Tensor, str]:
        tensors = self._registry.tensors().items()
        return {x: name for x, name in tensors if isinstance(x, torch.nn.Parameter)}

    def _checksums(self) -> dict[str, int]:
        parameters = self._parameters()
        return dict(zip(parameters.values(), checksums(parameters)))

    def _on_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if any(optimizer is each for each in self._registry.objects.values()):
            names = self._registry.tensors()
            parameters = (each for group in optimizer.param_groups for each in group["params"])
            stepped = (names[x] for x in parameters if x.grad is not None and x in names)
            self._steps.update(_modules_of(stepped))

    @contextmanager
    def counting(self, call: Call) -> Iterator[None]:
        """Surrounds a journaled call on all workers, since shards sum their tensors together."""
        parameters = self._parameters()
        versions = list(map(version_of, parameters))
        self._steps.clear()
        self._exposed.clear()
        yield
        has_trained = bool(self._steps or call.outcome.gradients)
        self.has_written = has_trained or versions != list(map(version_of, parameters))
        if not self.has_written:  # No sharded tensor is exposed, so each worker can sum alone.
            parameters = {x: name for x, name in parameters.items() if id(x) in self._exposed}
        sums = dict(zip(parameters.values(), checksums(parameters)))
        changed = [name for name, now in sums.items() if self._sums.get(name) != now]
        self.has_written |= bool(changed)
        if self.has_written:
            self._sums = self._sums | sums
            self._counts += self._steps | collections.Counter(_modules_of(changed))

    def of(self, module: torch.nn.Module) -> int:
        for root, kept in self._registry.of_type(torch.nn.Module).items():
            for name, each in kept.named_modules(prefix=root):
                if each is module:
                    return self._counts[name]
        return sum(map(self.of, module.children()))  # It only wraps modules that are kept.

    def save(self) -> StateDict:
        return {"counts": dict(self._counts), "sums": self._sums}

    def load(self, saved: StateDict) -> None:
        self._counts = collections.Counter(saved["counts"])
        self._sums |= saved["sums"]

    def assume_steps(self, steps: int) -> None:
        """Continues a run that has counted only its steps. Call this once weights are loaded."""
        names = self._registry.trainable().values()
        self._counts = collections.Counter(dict.fromkeys(_modules_of(names), steps))
        self._sums = self._checksums()


def _modules_of(parameters: Iterable[str]) -> set[str]:
    """Returns the names of all modules that contain one of these parameters."""
    found = set()
    for name in parameters:
        while (name := name.rpartition(".")[0]) and name not in found:
            found.add(name)
    return found
