"""The state of a replicated actor's object on one worker."""

from __future__ import annotations

from teson.launch import StateDict
from teson.launch.state.attributes import attributes_of, load_attributes
from teson.launch.state.registry import UncomparedState
from teson.launch.state.values import is_data
from teson.launch.step.runner import StepRunner


class ActorState(UncomparedState):
    """Keeps the object's attributes as a Trainer's are kept, and counts its calls.

    Data is saved whole, and so are objects that the constructor has made. The census saves objects
    that a call has made, since a restarted worker has nothing to load those into."""

    def __init__(self, instance: object, runner: StepRunner) -> None:
        self.instance = instance
        self.next_call = 1
        self.round_counts: dict[int, int] = {}  # of the journaled calls, by kind
        self._registry = runner.registry
        runner.keep_attributes(instance)
        self._originals: dict[int, object] = {}
        attributes_of(instance, self._note_original)
        runner.keep({"self": self})
        runner.script.surroundings.save_any_size()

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
