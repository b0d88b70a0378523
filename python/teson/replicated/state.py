"""The state of a replicated actor's object on one worker."""

from __future__ import annotations

import collections
from collections.abc import Mapping

from teson.launch import StateDict
from teson.launch.data.tape import TapedIterator
from teson.launch.state import secrets
from teson.launch.state.attributes import attributes_of, load_attributes
from teson.launch.state.holders import Change
from teson.launch.state.registry import UncomparedState
from teson.launch.state.values import is_data
from teson.launch.state.variables import ATOMS
from teson.launch.step.runner import StepRunner

CONTAINERS = Mapping, list, tuple, set, collections.deque
SAVED_MAPPINGS = dict, collections.OrderedDict, collections.Counter
_READS_MAX = 100_000


def has_custom_mapping(value: object, known: tuple[type, ...] = SAVED_MAPPINGS) -> bool:
    """Whether data has a mapping that would be saved as a dict, such as a tokenizer's output."""
    if isinstance(value, Mapping):
        if type(value) not in known:
            return True
        value = list(value.values())
    elements = value if isinstance(value, (list, tuple, collections.deque)) else ()
    return any(has_custom_mapping(each, known) for each in elements if type(each) not in ATOMS)


class ActorState(UncomparedState):
    """Keeps the object's attributes as a Trainer's are kept, and counts its calls.

    Data is saved whole, and so are objects that the constructor has made. The census saves objects
    that a call has made, since a restarted worker has nothing to load those into."""

    def __init__(self, instance: object, runner: StepRunner) -> None:
        self.instance = instance
        self.next_call = 1
        self.round_counts: dict[int, int] = {}  # of the journaled calls, by kind
        self._reads: tuple[int, dict[int, int]] = 0, {}  # a step, and its reads' counts by digest
        self._registry = runner.registry
        self._census = runner.script.surroundings.census
        self._loaded: set[int] = set()  # the ids of the containers that a load has filled
        runner.keep_attributes(instance)
        self._originals: dict[int, object] = {}
        attributes_of(instance, self._note_original)
        runner.keep({"self": self})
        runner.script.surroundings.save_any_size()

    def _note_original(self, value: object) -> bool:
        # A reference to a loader's pass would keep that pass open, and a restart would reopen it.
        if not is_data(value) and not issubclass(type(value), TapedIterator):
            self._originals[id(value)] = value
        return False

    def _is_saved_otherwise(self, value: object) -> bool:
        if any(value is each for each in self._registry.objects.values()):
            return True
        if isinstance(value, str):  # The census keeps secrets out of checkpoints.
            return bool(secrets.split_at_variable(value) or secrets.is_from_server(value))
        if id(value) in self._originals or (is_data(value) and not has_custom_mapping(value)):
            return False
        # The census saves changes, and does not know those that a load has made.
        holder = self._census.holders.get(id(value))
        if id(value) in self._loaded and holder and holder.parent:
            holder.parent.changes[holder.key] = Change.STATE
        return True

    def _note_loaded(self, value: object) -> bool:
        if isinstance(value, CONTAINERS) and is_data(value):
            self._loaded.add(id(value))
        return False

    def count_read(self, digest: int, step: int) -> int:
        """Returns how often the same read has come before, since the last update."""
        if self._reads[0] != step or len(self._reads[1]) >= _READS_MAX:
            self._reads = step, {}
        counts = self._reads[1]
        counts[digest] = counts.get(digest, -1) + 1
        return counts[digest]

    def owners(self) -> list[tuple[str, object]]:
        return [("self", self.instance)]

    def state_dict(self) -> StateDict:
        return {
            "next_call": self.next_call,
            "round_counts": self.round_counts,
            "reads": self._reads,
            "attributes": attributes_of(self.instance, self._is_saved_otherwise),
        }

    def load_state_dict(self, state: StateDict) -> None:
        self.next_call = state["next_call"]
        self.round_counts = state["round_counts"]
        self._reads = state["reads"]
        load_attributes(self.instance, state["attributes"])
        attributes_of(self.instance, self._note_loaded)
