"""Saves and restores a script's state and position, for checkpoints and for joining workers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

import torch

from teson.launch import NamedObjects, Refusal
from teson.launch.calls import Call
from teson.launch.data import accelerators
from teson.launch.data.dealing.dealer import Dealer
from teson.launch.export.recipes import recipes_of
from teson.launch.files import private_copies, results
from teson.launch.graph.kept_data import without_data
from teson.launch.runtime import process, randomness
from teson.launch.state.comparison import ComparedState
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import Digests, TensorNames, ValueReader, as_data, digest, is_data
from teson.notices import Cost, show

from . import stored_states
from .loop_scope import LoopScope
from .position import LoopFrame, LoopPosition, logged_kind, took_another_path
from .rounds import Round, RoundKind, Version, Workers
from .surroundings import Surroundings

T = TypeVar("T")
_LOGGED_BYTES_WARNING = 32 << 20


class ScriptState:
    """Saves and restores the script.

    The script joins the other workers at its first round or loop, and from then on the other
    workers wait for this worker. If the job is ahead, the script is fast-forwarded to the job's
    position."""

    def __init__(self, workers: Workers, registry: StateRegistry, dealer: Dealer) -> None:
        self._dealer = dealer
        self._workers = workers
        self._registry = registry
        self.surroundings = Surroundings(
            workers, registry, lambda: (self._rounds, self.position.place())
        )
        self.position: LoopPosition = LoopPosition(registry, self.surroundings)
        self._found: Any = None  # the saved surroundings, which format 1 lacks
        self._has_warned_of_log = False
        self.has_joined = False
        self.first_workers = 1  # the number of workers with which the run began
        self.version = Version.LATEST
        self._rounds = self._broadcasts = 0
        self._saved: ValueReader | None = None
        self._value: Any = None  # the value that the innermost loop has last yielded
        # A loader may have made this batch of `_value` in the previous iteration.
        self.read_ahead: object = None
        self._compared: ComparedState | None = None  # This field is set only during a step.
        # The next two fields describe the state at the end of the last loop. Afterwards a script
        # may merge, convert or free its model.
        self._last_digests: Digests = {}
        self._last_sha256 = ""

    def join(self) -> None:
        """Joins the other workers, unless this one has. Every loop and round begins with it.

        The script must have kept its objects by then. If the job is ahead, `position.target` is set
        afterwards, and rounds return logged results until `_load` has run."""
        if self.has_joined:
            return
        self.has_joined = True
        saved = self._workers.join(self)
        if saved:
            stored_states.migrate(saved, self._registry)
            self._workers.resume(saved)
            self._saved = saved
            state = saved.skeleton
            self.first_workers = state["workers"]
            self.version = state["version"]
            saved.has_other_owners |= state["expert_parallel"] != self._degree()
            self.position.target = [LoopFrame(**each) for each in saved.load(state["frames"])]
            self._dealer.decisions |= state["dealing"]
            self._found = saved.load(state["surroundings"])
            if self._found:
                self.surroundings.seek(self._found)
        else:
            self.version = self._workers.first_version()
            self.first_workers = self._workers.first_count()
            self._go_live()

    def _go_live(self) -> None:
        self._saved = self.position.target = None
        if results.current:
            results.current.go_live()
            process.worker().is_restarting = False
        self._workers.go_live(self._rounds + self._broadcasts)

    def was_saved_without(self, name: str) -> bool:
        """Whether this worker is to load a state of format 1 that has no object of this name."""
        self.join()
        return bool(self._saved and not self._found and name not in self._saved.skeleton["kept"])

    @property
    def deals_subclasses(self) -> bool:
        """Whether the run may deal the batches of a subclass of DataLoader."""
        return self.version >= Version.DEALT_SUBCLASSES

    def _degree(self) -> int:
        return self._workers.expert_parallel or 1

    def peek(self, name: str) -> Any:
        """Returns the saved state that the kept object `name` is about to load, or None."""
        self.join()
        return self._saved and self._saved.load(self._saved.skeleton["kept"].get(name))

    def saved_read_ahead(self) -> Any:
        """Returns the `read_ahead` batch of the state that this worker will load, or None."""
        return self._saved and self._saved.load(self._saved.skeleton.get("read_ahead"))

    def retire(self, name: str, as_name: str) -> None:
        """Calls StateRegistry.retire, and loads the module if this worker skipped its training."""
        self._registry.retire(name, as_name)
        retired = self._registry.retired()
        if self._saved and as_name in retired and as_name in self._saved.skeleton["retired"]:
            retired[as_name].load(self._saved.skeleton["retired"][as_name], {}, self._saved)

    def run(self, round_: Round) -> list[bytes]:
        """Runs a round and returns its results. A fast-forwarding worker reads logged results."""
        self.join()
        call = self._workers.call
        if self._saved:
            values = self.position.replay(logged_kind(round_), str(round_.claims["call"]))
        else:
            if round_.kind == RoundKind.accumulate:
                index = self._registry.index_of_round()
                turn = self._workers.step + self._workers.empty_steps
                self._compared = ComparedState(self._registry.objects, index, turn)
                round_.claims |= self._compared.outlines
                if not self._workers.step:
                    self._compare_shards()
            values = self._run_in_call(call, round_) if call else self._workers.run(round_)
            self._rounds = self._rounds + 1
            self._compared = None
        self.position.frames[-1].log(logged_kind(round_), values)
        if call:
            call.repeat_failure()
        frame = self.position.frames[0]
        if frame.logged_bytes >= _LOGGED_BYTES_WARNING and not self._has_warned_of_log:
            self._has_warned_of_log = True
            show(
                Cost(
                    "the values of calls outside job.steps(), and the results of earlier loops, "
                    f"add {frame.logged_bytes >> 20} MiB to every later checkpoint. Return less, "
                    "or wrap the loop over epochs in job.steps() too"
                )
            )
        return values

    def _run_in_call(self, call: Call, round_: Round) -> list[bytes]:
        """Runs a round of a replicated actor. A replayed call gets its rounds' earlier results."""
        call.begin_round(is_step=round_.kind == RoundKind.accumulate)
        if call.has_round_failed_before:
            return []
        if earlier := call.earlier_value:
            round_.compute = lambda _: earlier
        with call.around_round():
            values = self._workers.run(round_)
        call.end_round(values[0] if round_.kind == RoundKind.once else None)
        return values

    def broadcast(self, round_: Round) -> list[bytes]:
        """Runs a round that is not logged, and that a fast-forwarding worker leaves out."""
        self._broadcasts += 1
        return self._workers.broadcast(round_)

    def load(self, round_: Round) -> list[bytes]:
        """Runs a load round, which counts as a `broadcast`."""
        self._broadcasts += 1
        return self._workers.load(round_)

    def loop(
        self, iterable: Iterable[T], scope: LoopScope, only_encloses: bool = False
    ) -> Iterator[T]:
        """Iterates, and lets the job be saved, stopped and joined before each iteration.

        A loop that `only_encloses` other loops offers no such boundary."""
        self.join()
        is_outermost = len(self.position.frames) == 1
        first_step = self._workers.step
        was_replaying = self._saved is not None

        def at_top(value: T) -> None:
            target = self.position.target
            if target and len(target) == len(self.position.frames):
                self._load(value, scope)
            if not only_encloses and not self._saved:
                # A save happens within `boundary`, so the coming step's batches are loaded after
                # it: a restart loads them again, from the same state.
                self.surroundings.watch()
                self._value = value
                self._dealer.before_boundary(value)
                self._workers.boundary(self._rounds + self._broadcasts)
                self._dealer.at_boundary()

        if is_outermost:
            self._registry.note_originals()
        try:
            with self._registry.in_loop(), self.surroundings.entering(scope, iterable) as values:
                yield from self.position.loop(values, scope, at_top)
        except GeneratorExit:  # The script has left the loop with `break`.
            pass
        self._value = None  # A deferred batch keeps its loader's workers alive.
        if is_outermost and not self._saved:
            self._workers.leave_loop()
        if is_outermost and not self._saved and (was_replaying or self._workers.step > first_step):
            self._compare_shards()
            self._last_digests = self._registry.fingerprint()
            self._last_sha256 = self._registry.weights_sha256()

    def _load(self, value: object, scope: LoopScope) -> None:
        """Restores the saved state, once the innermost saved loop has yielded `value`.

        Raises Refusal, before anything is loaded, if `value` is not the saved one. The order
        matters. Rereading a data source runs the script's code, which may change any object and
        draw random numbers. So the sources come first, then the objects, and the random state
        last. Files are spared until all of that is done."""
        assert self._saved is not None and self.position.target is not None
        state = self._saved.skeleton
        other_data = f"the loop at {scope.place} yields other data"
        other_data += self.surroundings.explain_other_data()
        if state["value"] not in (None, digest(value)):
            raise took_another_path(other_data)
        sources = self.surroundings.sources
        found = self._found
        self._found = None
        failed = sources.restore(scope.variables(), found["sources"]) if found else []
        sources.seek(None)
        with self.surroundings.loading():
            stored_states.load_kept(self._saved, self._registry)
            if found:
                self.surroundings.load(found, failed)
        if not self._dealer.load(self._saved.load(state["dealt"])):
            raise took_another_path(other_data)
        accelerators.load(state["accelerators"])
        randomness.set_state(self._saved.load(state["random"]))
        self.position.frames[:] = self.position.target
        self._rounds = state["rounds"]
        self._broadcasts = state["broadcasts"]
        # A follower publishes nothing, since the other workers may be further on.
        if process.current and not process.current.is_following:
            private_copies.publish(state["files"])
        self._go_live()

    def save(self) -> Any:
        """Returns the state at the top of the innermost loop (docs/formats/checkpoint.md).

        It is called only at a boundary, and on all shards of a replica together. The tensors are
        not copies, so the script must not run until the caller has written them."""
        self._compare_shards()
        dealt = self._dealer.save()  # It may load a batch, and so fill a cache.
        kept = self._registry.save()
        surroundings = self.surroundings.save()
        kept = without_data(self._registry, kept, surroundings["graph"]["kept"])
        state: dict[str, Any] = {
            "format": stored_states.FORMAT,
            "is_repeatable": True,
            "frames": [vars(frame) for frame in self.position.frames],
            "workers": self.first_workers,
            "rounds": self._rounds,
            "broadcasts": self._broadcasts,
            "expert_parallel": self._degree(),
            "slices_matrices": True,
            "version": self.version,
            "accelerators": accelerators.save(),
            "value": digest(self._value),
            "dealing": self._dealer.decisions,
            "dealt": dealt,
            "random": randomness.get_state(),
            "files": results.current.checksums() if results.current else {},
            "kept": kept,
            "recipes": recipes_of(self.models()),
            "structure": self._registry.save_structure(kept),
            "surroundings": surroundings,
            "retired": {name: each.save() for name, each in self._registry.retired().items()},
        }
        # A restart cannot make the batch again if its data set or collator has changed since.
        if state["surroundings"]["batch_makers"]["changing"] and is_data(self.read_ahead):
            state["read_ahead"] = as_data(self.read_ahead)
        return state

    def digests(self, all_tensors: bool) -> Digests:
        """Returns digests of all kept tensors, or of the tensors that are due in this step."""
        if len(self.position.frames) == 1:
            return self._last_digests
        is_whole = all_tensors or not self._compared  # as in an empty step
        return self._compared_state().tensor_digests(is_whole)

    def _compared_state(self) -> ComparedState:
        registry = self._registry
        return self._compared or ComparedState(registry.objects, registry.index(), step=0)

    def _compare_shards(self) -> None:
        """Raises Refusal if the shards differ, since the native side compares only replicas."""
        if self._workers.shards == 1:
            return
        first, *others = self._workers.of_shards(self._compared_state().unsharded_digests())
        for name in first:
            if any(each.get(name) != first[name] for each in others):
                with self._workers.ending_at_refusal():
                    raise Refusal(
                        f"the shards of a replica have different tensors in {name}, such as a "
                        "buffer from an unseeded generator. Seed it, or make it with job.once()"
                    )

    def fingerprint(self) -> Digests:
        return self._registry.fingerprint(self.version >= Version.WHOLE_FINGERPRINTS)

    def weights_sha256(self) -> str:
        return (
            self._registry.weights_sha256() if len(self.position.frames) > 1 else self._last_sha256
        )

    def trainable(self) -> TensorNames:
        return self._registry.trainable()

    def models(self) -> NamedObjects:
        return self._registry.of_type(torch.nn.Module)
