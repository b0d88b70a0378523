"""Saves and restores the state that a script has not kept, and names the state that is lost."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from teson.launch import NamedObjects, StateDict
from teson.launch.data.batch_makers import find_batch_makers, unrecorded_changes
from teson.launch.data.sources import DataSources, Progress
from teson.launch.graph.script_graph import ScriptGraph
from teson.launch.runtime.analysis import tolerating_errors
from teson.launch.state.census import Census, listed, script_roots
from teson.launch.state.constants import Constants
from teson.launch.state.found_state import Found
from teson.launch.state.holders import Change
from teson.launch.state.identity.addresses import load_addresses, save_addresses
from teson.launch.state.identity.rebinding import find_bindings, rebinding
from teson.launch.state.offsets import load_offsets, save_offsets
from teson.launch.state.registry import StateRegistry
from teson.launch.state.stamps import backward_hooks
from teson.notices import AsUnderTorchrun, Cost, NotChecked

from .in_order import Ordering
from .independence.absent import AbsentValues
from .loop_scope import LoopScope
from .rounds import Workers, is_power_of_two
from .side_effects import Findings, SideEffects

_EDITS_SHOWN = 5
# Scans for unsaved variables between saves may take this fraction of the run's time.
_TIME_SHARE = 0.0002


class Surroundings:
    """The script's data sources, and the census of all other objects that the script reaches."""

    def __init__(self, workers: Workers, registry: StateRegistry, progress: Progress) -> None:
        self._workers = workers
        self._registry = registry
        self._scopes: list[LoopScope] = []  # the scopes of the running loops that have variables
        self._holds = 0
        self._next_look = 0.0
        self._goal: StateDict = {}  # the result of `save` that this worker is replaying towards
        self.sources = DataSources(registry, progress)
        self.census = Census(self._roots, registry)
        self.constants = Constants(self.census)
        self.findings = Findings()
        self.ordering = Ordering(workers)
        self.absent = AbsentValues(self.census, workers)
        # `side_effects` takes the kind, the call and the items of a round that is about to begin.
        self.side_effects = partial(
            SideEffects, self.census, registry, workers, self.findings, self.absent
        )
        self._found = ScriptGraph(self.census, registry)

    def save_any_size(self) -> None:
        """Lifts the limit on found state, which guards against a script's large temporaries."""
        self._found.bytes_max = sys.maxsize

    def check_kept(self) -> None:
        """Raises Refusal if a kept object cannot be saved."""
        self._registry.check(self._found.kept_paths())

    def _roots(self) -> NamedObjects:
        return script_roots(self._registry, [scope.frame for scope in self._scopes])

    @contextmanager
    def entering(self, scope: LoopScope, iterable: Iterable[Any]) -> Iterator[Iterable[Any]]:
        """Surrounds a loop, and yields the iterable that the loop must use."""
        iterable = self.sources.adopt(scope.variables(), scope.source.temporaries, iterable)
        if not scope.frame:
            yield iterable
            return
        self._scopes.append(scope)
        self.census.temporaries |= scope.source.temporaries
        if len(self._scopes) == 1:
            self._found.enter_outermost_loop()
            self.constants.note()
        else:
            self._scopes[-2].has_inner_loops = True
            self._found.enter_inner_loop(scope.place)
        scope.began_at = self.census.time
        self._workers.enter_loop(each.value for each in self.census.holders.values())
        try:
            yield iterable
        finally:
            if len(self._scopes) == 1:
                self._update(is_thorough=True)
                self._found.leave_outermost_loop()
            self._scopes.remove(scope)
            self.release()

    def release(self) -> None:
        """Closes the census outside loops, so that the script can free a model."""
        if not (self._scopes or self._holds):
            self.census.close()

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Keeps the census open for a series of rounds, each of which would take it anew."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self.release()

    def save_exit(self, scope: LoopScope) -> Any:
        """Returns what the code after a finished loop needs on a worker that skips the loop."""
        kept = list(self._registry.objects.values())
        return self.sources.random_state(), scope.save_results(kept)

    def load_exit(self, scope: LoopScope, saved: Any) -> None:
        """Restores a result of `save_exit`."""
        random_state, results = saved
        if random_state:
            self.sources.set_random_state(random_state)
        scope.load_results(results, self._workers.device)

    def watch(self) -> None:
        """Warns of state that cannot be saved, at the top of an iteration, when a scan is due."""
        if not self._scopes:
            return
        self._found.originals.release_unused()
        start = time.monotonic()
        # Shards must scan together, since a `state_dict` may read sharded tensors.
        is_cheap = start >= self._next_look and self._workers.shards == 1
        is_due = is_cheap or is_power_of_two(self._workers.step)
        if self._workers.leads and is_due:
            with tolerating_errors("the script's variables", "lost state may not be named"):
                self._update(is_thorough=True)
                self._warn_of_losses(self._found.save())
            self._next_look = start + (time.monotonic() - start) / _TIME_SHARE
        elif self._scopes[-1].has_inner_loops:
            self._update(is_thorough=False)  # A restart repeats only the changes after this point.

    def _update(self, is_thorough: bool) -> None:
        """Updates the census between two iterations, where the loop's temporaries are unused."""
        self.census.update(is_thorough)
        scope = self._scopes[-1]
        assert scope.frame is not None
        holders = self.census.holders
        if variables := holders.get(id(scope.frame)) or holders.get(id(scope.frame.f_globals)):
            unused = scope.source.temporaries - scope.source.carried
            for name in unused & variables.changes.keys():
                # Another file may read a global unnoticed, so numbers, which are cheap, are saved.
                if type(variables.get(name)) not in (int, float):
                    variables.changes[name] = Change.UNUSED

    def _warn_of_losses(self, found: Found) -> None:
        problem = f"changed by step {self._workers.step}, but a restart would lose that"
        self._workers.warn_once(
            found.private,
            NotChecked(
                f"{problem}, since a server's token is never saved. If the results depend on it, "
                f"{self._registry.advice()}"
            ),
        )
        self._workers.warn_once(
            found.lost,
            Cost(f"{problem}, and so would stop. To avoid that, {self._registry.advice()}"),
        )

    def save(self) -> StateDict:
        """Returns the data sources, and what the census has found."""
        self._update(is_thorough=True)
        self.absent.check_leader()
        unwatched = self._found.mark_changes_inside()
        found, graph = self._found.save_with_graph()
        self._warn_of_losses(found)
        self._workers.warn_once(
            unwatched,
            NotChecked("has entries that cannot be watched. Changes inside those are not saved"),
        )
        self._workers.warn_once(
            unrecorded_changes(),
            NotChecked(
                "has changed while its loader was being read, so this checkpoint may not resume. "
                "Make the change between epochs, or use job.batched() with num_workers=0"
            ),
        )
        return {
            "sources": self.sources.save(self._scopes[-1].variables()),
            "census": vars(found),
            "graph": graph,
            "bindings": find_bindings(self.census, self._found.kept_objects()),
            "addresses": save_addresses(self.census),
            "offsets": save_offsets(self.census),
            "batch_makers": vars(find_batch_makers(self.census, self._scopes[-1].began_at)),
            "hooks": sorted(backward_hooks(self._registry)),
            "constants": self.constants.save(),
            "sums": self.findings.sums,
            "streaks": self.ordering.streaks,
            "meters": self.findings.meters,
        }

    def seek(self, saved: StateDict) -> None:
        """Sets the result of `save` that this worker is replaying towards."""
        self._goal = saved
        self._found.goal = saved.get("graph")
        self.sources.seek(saved["sources"])
        self.findings.sums = saved["sums"]

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Surrounds the load of the kept state, and the `load` that follows it."""
        saved = self._goal
        with rebinding(self.census, saved.get("bindings", [])):
            yield
        load_addresses(self.census, saved.get("addresses", []))

    def load(self, saved: StateDict, failed: list[str]) -> None:
        """Restores the found state. Stops if a value differs, or a source has `failed`."""
        self._goal = {}
        self.ordering.streaks = saved["streaks"]
        self.findings.meters = saved["meters"]
        if saved["census"]:
            failed += self._found.load(Found(**saved["census"]))
            self._found.goal = None
            failed += load_offsets(self.census, saved["offsets"])
            hooks = backward_hooks(self._registry)
            different = hooks.symmetric_difference(saved.get("hooks", hooks))
            failed += (f"{name}'s backward hooks" for name, _ in sorted(different))
            applies = self._workers.applies_edits
            if edits := self.constants.settle(set(saved["constants"]), applies):
                ending = (
                    ""
                    if applies
                    else ". The run keeps its values, unless you give --accept-changes"
                )
                self._workers.warn(AsUnderTorchrun("; ".join(edits[:_EDITS_SHOWN]) + ending))
        unrelated = self._scopes[-1].source.unrelated
        if failed := [name for name in failed if name not in unrelated]:
            self._workers.stop_unless_accepted(
                f"the restart at step {self._workers.step} has not restored {listed(failed)}. If "
                f"the results depend on it, {self._registry.advice()}"
            )

    def load_within(self, part: object) -> None:
        """Restores only what one object holds, ahead of `load`."""
        if self._goal.get("census"):
            self._found.load(Found(**self._goal["census"]), within=part)
            self.release()

    def load_batch_makers(self) -> None:
        """Restores data sets and collators, before the saved loop reads from them."""
        for path in self._goal.get("batch_makers", {}).get("settled", ()):
            with suppress(KeyError):
                self.load_within(self.census.find(path).value)

    def explain_other_data(self) -> str:
        """Returns the end of the message for a restart whose loop yields another batch."""
        changing = self._goal.get("batch_makers", {}).get("changing")
        if not changing:
            return ""
        return (
            f", perhaps since {listed(sorted(changing))} changed while its loader was being read. "
            "Make such a change between epochs, or apply it to the batch"
        )
