"""The state of a replicated actor's object on one worker."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from typing import Any

import torch

from teson.launch import Refusal, StateDict
from teson.launch.data.tape import TapedIterator
from teson.launch.export.recipes import recipes_of
from teson.launch.graph import kinds
from teson.launch.graph.constants import are_same, is_immutable
from teson.launch.graph.digests import digest_of
from teson.launch.graph.originals import Role, parts_of
from teson.launch.graph.reader import ABSENT
from teson.launch.graph.writer import Unsavable
from teson.launch.runtime import process
from teson.launch.state.attributes import attributes_of, load_attributes
from teson.launch.state.registry import UncomparedState
from teson.launch.step.runner import StepRunner
from teson.notices import AsUnderTorchrun, NotChecked

from .graph.originals import ActorOriginals, Changed
from .graph.reader import ActorReader
from .graph.writer import ActorWriter, is_resource
from .updates import UpdateCounts

_READS_MAX = 100_000
_EDITS_SHOWN = 8
SAVING_ADVICE = (
    "Make such an object in the constructor, and give it state_dict() and load_state_dict() if it "
    "changes. Otherwise hold data: numbers, tensors, containers or objects of your own classes"
)


class ActorState(UncomparedState):
    """Saves the object's attributes as one graph (graph/), and counts its calls.

    The registry saves the object's modules and optimizers. The census saves what changes in other
    libraries' objects, and in global variables."""

    advice = "hold it in an attribute of the actor"

    def __init__(self, instance: object, runner: StepRunner) -> None:
        self.instance = instance
        self.next_call = 1
        self.note = b""
        self.round_counts: dict[int, int] = {}  # of the journaled calls, by kind
        self._reads: tuple[int, dict[int, int]] = 0, {}  # a step, and its reads' counts by digest
        self._workers = runner.workers
        self._registry = runner.registry
        self._census = runner.script.surroundings.census
        self._writer: ActorWriter | None = None  # It has the graph as the last call has left it.
        self._graph: StateDict | None = None
        self._recipes: StateDict = {}
        self._census.enters_queues = True
        runner.keep_attributes(instance)
        self.updates = UpdateCounts(self._registry)
        runner.keep({"self": self})
        runner.script.surroundings.save_any_size()

    def enter_loop(self) -> None:
        self.originals = ActorOriginals(self.instance, self._registry, self._census)
        self._registry.accepts_new_objects = self._workers.applies_edits
        self._registry.remedy = "use a new run_dir; options=['--accept-changes'] allows new modules"

    def begin_call(self) -> None:
        """Lets go of the saved graph, which refers to memory that the call may change or free."""
        self._writer = None
        self._graph = None

    def count_read(self, digest: int, step: int) -> int:
        """Returns how often the same read has come before, since the last update."""
        if self._reads[0] != step or len(self._reads[1]) >= _READS_MAX:
            self._reads = step, {}
        counts = self._reads[1]
        counts[digest] = counts.get(digest, -1) + 1
        return counts[digest]

    def owners(self) -> list[tuple[str, object]]:
        return [("self", self.instance)]

    def is_opaque(self, value: object) -> bool:
        original = self.originals.of(value)
        return bool(original and original.role == Role.OPAQUE)

    def is_filled(self, value: object) -> bool:
        """Whether this is the actor, or data of its constructor, which a load fills in place."""
        original = self.originals.of(value)
        return bool(original and original.role == Role.FILLED)

    def is_stateful(self, value: object) -> bool:
        original = self.originals.of(value)
        return bool(original and original.role == Role.STATEFUL)

    def digest(self) -> int:
        """Covers what calls have made. A constructor may give each worker its own pid or name."""

        def parts(value: object) -> object:
            if issubclass(type(value), TapedIterator):
                return {}, []
            original = self.originals.of(value)
            if not original or original.role == Role.ARRAY:
                return None
            if original.role != Role.FILLED or isinstance(value, kinds.GENERATORS):
                return {}, []
            attributes, contents = parts_of(value)
            attributes = {k: x for k, x in attributes.items() if not is_resource(x, self.originals)}
            return _news(original.attributes, attributes), _news(original.contents, contents)

        return digest_of(self.instance, parts).exact

    def _written(self) -> ActorWriter:
        """Raises Refusal for what the check after each call has missed, deep in a long list."""
        if not self._writer:
            writer = ActorWriter(self.originals)
            try:
                writer.write_actor()
            except Unsavable as error:
                raise Refusal(
                    f"the actor holds a {error}, which cannot be saved. {SAVING_ADVICE}. The "
                    "journal still has all calls since the last checkpoint"
                ) from None
            self._writer = writer
            problem = "has a server's token, which is never saved. Fetch it again if it is missing"
            self._workers.warn_once(writer.tokens, NotChecked(problem))
        return self._writer

    def saved_whole(self) -> Collection[int]:
        return self._written().inside

    def prepare_save(self) -> None:
        self._graph = self._written().result()
        modules = self._registry.of_type(torch.nn.Module)
        self._recipes = recipes_of(modules)

    def state_dict(self) -> StateDict:
        return {
            "next_call": self.next_call,
            "note": self.note,
            "round_counts": self.round_counts,
            "reads": self._reads,
            "updates": self.updates.save(),
            "graph": self._graph,
            "recipes": self._recipes,
        }

    def earlier_form(self, saved: StateDict) -> object:
        """Release 0.6 saved a tree of attributes, whose tensors the registry fills in place."""
        if "graph" in saved:
            return None
        return {"attributes": attributes_of(self.instance, lambda _: False)}

    def load_state_dict(self, state: StateDict) -> None:
        self.next_call = state["next_call"]
        self.note = state.get("note", b"")
        self.round_counts = state["round_counts"]
        self._reads = state["reads"]
        if "graph" not in state:
            load_attributes(self.instance, state["attributes"])
            self.updates.assume_steps(self._workers.step)
            return
        self.updates.load(state["updates"])
        reader = ActorReader(state["graph"], self.originals, self._workers.applies_edits)
        reader.load()
        if reader.edits.phrases and not process.worker().is_following:
            ending = ". The actor keeps its values, unless you give options=['--accept-changes']"
            text = "; ".join(list(dict.fromkeys(reader.edits.phrases))[:_EDITS_SHOWN])
            self._workers.warn(AsUnderTorchrun(text if reader.edits.applies else text + ending))


def _news(first: Any, present: Any) -> object:
    """Leaves out the immutable values that are the constructor's, still or again."""
    first = first.first if type(first) is Changed else first
    if type(present) is list:
        pairs = itertools.zip_longest(first or (), present, fillvalue=ABSENT)
        return [new for old, new in pairs if new is not ABSENT and not _is_first(old, new)]
    return {key: new for key, new in present.items() if not _is_first(first.get(key, ABSENT), new)}


def _is_first(old: Any, new: object) -> bool:
    return is_immutable(new) and are_same(old.first if type(old) is Changed else old, new)
