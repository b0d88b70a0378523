"""The state of a replicated actor's object on one worker."""

from __future__ import annotations

import torch

from teson.launch import NamedObjects, StateDict
from teson.launch.state.attributes import attributes_of, load_attributes
from teson.launch.state.model_index import tensors_of
from teson.launch.state.registry import UncomparedState
from teson.launch.state.values import is_data
from teson.launch.state.variables import Variable, walk
from teson.launch.step.runner import StepRunner

_VARIABLES_MAX = 2000
_TRAINABLE = torch.nn.Module, torch.nn.Parameter
_UPDATERS = torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler


class ActorState(UncomparedState):
    """Keeps the object's attributes as a Trainer's are kept, and counts its calls.

    Data is saved whole, and so are objects that the constructor has made. The census saves objects
    that a call has made, since a restarted worker has nothing to load those into."""

    def __init__(self, instance: object, runner: StepRunner) -> None:
        self.instance = instance
        self.next_call = 1
        self.round_counts: dict[int, int] = {}  # of the journaled calls, by kind
        self._registry = runner.registry
        runner.keep(self._unkept(_TRAINABLE))
        runner.keep(self._unkept(_UPDATERS))
        self._originals: dict[int, object] = {}
        attributes_of(instance, self._note_original)
        runner.keep({"self": self})
        runner.script.surroundings.save_any_size()

    def _unkept(self, kinds: tuple[type, ...]) -> NamedObjects:
        """Returns the attributes of these kinds that the constructor has not passed to `keep`."""
        known: set[object] = {*self._registry.parts(), *map(id, self._registry.tensors())}
        found = {}
        roots = [Variable(f"self.{name}", value) for name, value in vars(self.instance).items()]
        for path, value, *_ in walk(roots, _VARIABLES_MAX, lambda _: False, enters_code=False):
            if not isinstance(value, kinds):
                continue
            parts = tensors_of(value).values() if isinstance(value, _TRAINABLE) else [value]
            if not known.issuperset(map(id, parts)):
                known.update(map(id, parts))
                found[path] = value
        return found

    def _note_original(self, value: object) -> bool:
        if not is_data(value):
            self._originals[id(value)] = value
        return False

    def _is_saved_otherwise(self, value: object) -> bool:
        if any(value is each for each in self._registry.objects.values()):
            return True
        return id(value) not in self._originals and not is_data(value)

    def owners(self) -> list[tuple[str, object]]:
        return [("self", self.instance)]

    def state_dict(self) -> StateDict:
        return {
            "next_call": self.next_call,
            "round_counts": self.round_counts,
            "attributes": attributes_of(self.instance, self._is_saved_otherwise),
        }

    def load_state_dict(self, state: StateDict) -> None:
        self.next_call = state["next_call"]
        self.round_counts = state["round_counts"]
        load_attributes(self.instance, state["attributes"])
