"""What a worker of a replicated actor needs of its job."""

from __future__ import annotations

import itertools
import sys
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

import torch

from teson.launch import current
from teson.launch.calls import Call, Outcome, may_be_transient
from teson.launch.export.recipes import stays_in_fp32
from teson.launch.graph.digests import Digest, digest_of
from teson.launch.runtime import determinism, process, randomness
from teson.launch.state.values import hash_text, map_leaves
from teson.launch.step.loop_scope import LoopScope
from teson.launch.step.rounds import Claims, Item, Round, RoundKind, is_power_of_two
from teson.launch.tensor.elements import dense
from teson.launch.tensor.sharded_tensor import full_tensor
from teson.notices import NotChecked

from .actor_state import ActorState
from .appends import Appends
from .changes import ChangeWatch
from .updates import version_of

__all__ = [
    "Result",
    "ServingWorker",
    "digest_of",
    "full_tensor",
    "on_host",
    "stays_in_fp32",
    "steps_taken",
    "version_of",
]

_COMPARISON_CALLS = 1024  # Workers compare their state this often, and at each power of two before.
_IN_ONCE = "(read clocks, files and unseeded random numbers within job.once)"


class Result(NamedTuple):
    """What a call has come to on this worker."""

    outcome: Outcome | None  # None: the call has had no effect, and a replay must leave it out.
    value: object = None
    error: Exception | None = None  # for the caller
    digest: Digest = Digest(0, 0)  # of a journaled call's value


class ServingWorker:
    """Holds the actor's object, and runs its calls together with the job's other workers.

    All workers call the same methods in the same order: `construct`, and then within each of the
    `iterations`, `poll` and one of the `run_` methods in turn until `steps` has grown. Only between
    two iterations can the job save, stop, or admit a replacement, so no call is ever half saved.

    An exception that a method raises ends this worker, and a Refusal ends the job."""

    def __init__(self) -> None:
        self._runner = current.runner()
        self._workers = self._runner.workers
        self._workers.has_witnesses = False
        self._appends = Appends(lambda: self._workers.leads)
        self._claims: Claims = {}  # on the call that has just run
        self._cleared: list[torch.Tensor] | None = None  # See `_note_cleared_gradients`.

    def construct(self, make: Callable[[], object], earlier: Outcome | None) -> Outcome:
        """Runs the constructor. Its `job.once` calls get their `earlier` values."""
        call = self._workers.call = Call(earlier, is_read_only=False)
        self.instance = make()
        self._workers.call = None
        self._state = ActorState(self.instance, self._runner)
        self._changes = ChangeWatch(self._state, self._runner)
        return call.outcome

    def iterations(self) -> Iterator[None]:
        """Loads any saved state first. After a stop, it calls `__cleanup__` and exits."""
        scope = LoopScope("the replicated actor", _frame_with(self.instance))
        for number, _ in enumerate(self._runner.script.loop(itertools.count(), scope)):
            if number == 0:  # Until the load, a restarted worker's files are spared.
                self._appends.find_open_logs()
            if self._workers.rehearses:
                if clean_up := getattr(self.instance, "__cleanup__", None):
                    clean_up(None)
                self._workers.end()
            yield

    @property
    def next_call(self) -> int:
        """The number of the journaled call that this worker's state needs next."""
        return self._state.next_call

    @property
    def note(self) -> bytes:
        """Data about the last journaled call, which checkpoints keep with the state."""
        return self._state.note

    @note.setter
    def note(self, data: bytes) -> None:
        self._state.note = data

    @property
    def steps(self) -> int:
        """The committed steps, with the empty ones."""
        return self._workers.step + self._workers.empty_steps

    @property
    def leads(self) -> bool:
        return self._workers.leads

    @property
    def is_in_item(self) -> bool:
        return self._runner.is_in_item

    @property
    def arithmetic(self) -> str:
        """Equal calls give equal bits where this text is equal, and not empty."""
        return self._workers.arithmetic if determinism.has_repeatable_bits() else ""

    @property
    def has_written_weights(self) -> bool:
        """Whether the latest journaled call has trained, or visibly changed a parameter."""
        return self._state.updates.has_written

    def updates_of(self, module: torch.nn.Module) -> int:
        return self._state.updates.of(module)

    def warn(self, text: str) -> None:
        self._workers.warn(NotChecked(text))

    def once(self, function: Callable[[], Any]) -> Any:
        """Is `job.once`, for a built-in endpoint."""
        return self._runner.once(function)

    def report_service(self, waiting_seconds: float, is_idle: bool) -> None:
        """The leader tells the controller that it serves, and how long it has waited for calls."""
        process.worker().library.teson_script_served(self.next_call, waiting_seconds, is_idle)

    def poll(self, exchange: Callable[[], bytes]) -> tuple[bytes, bool]:
        """Returns the leader's result of `exchange`, and whether the job needs a step.

        The workers first compare what the last call has come to, so a worker that has diverged is
        replaced before it can answer. `exchange` may read sharded tensors, and runs again if the
        leader dies. Its result is a view, which is valid only until the next poll."""

        def compute(_: Item) -> bytes:
            return exchange()

        sharding = self._runner.sharding
        in_wave = partial(sharding.compute_wave, RoundKind.once, compute) if sharding else compute
        reply, needs_step = self._round(RoundKind.poll, in_wave)
        self._appends.settle()
        return reply, bool(needs_step)

    def take_empty_step(self) -> None:
        self._round(RoundKind.empty_step, lambda _: b"")

    def _round(self, kind: RoundKind, compute: Callable[[Item], bytes]) -> list[bytes]:
        claims = {"call": "the end of a call", "the number of calls": self.next_call} | self._claims
        self._claims = {}
        return self._runner.script.broadcast(Round(kind, claims, [None], compute))

    def skip_call(self, number: int) -> None:
        self._state.next_call = number + 1

    def run_call(
        self, number: int, name: str, function: Callable[[], object], earlier: Outcome | None
    ) -> Result:
        """Runs the journaled call `number`, which is a replay if it has an `earlier` outcome."""
        state = self._state
        state.next_call = number + 1
        call = Call(earlier, is_read_only=False)
        random_state = randomness.get_state()
        counts = state.round_counts.copy()
        output = process.worker().output
        output.is_replaying = earlier is not None
        with self._runner.script.position.in_call(self._workers.step, state.round_counts):
            with self._changes.saving(name), state.updates.counting(call):
                with self._appends.in_call(is_replay=earlier is not None):
                    value, error = self._run(call, function, is_journaled=True)
        output.is_replaying = False
        call.outcome.has_raised = error is not None
        call.outcome.arithmetic = self.arithmetic
        digest = digest_of(value)
        self._claims[f"the endpoint's answer {_IN_ONCE}"] = digest.exact
        is_due = is_power_of_two(number) or number % _COMPARISON_CALLS == 0
        if is_due and self._workers.count > 1:
            self._claims[f"the actor's attributes {_IN_ONCE}"] = state.digest()

        if error and not earlier and may_be_transient(error) and not call.outcome.failures:
            # A replay would not raise this error at the same place, so it must leave the call out.
            if call.outcome.gradients or self._changes.may_have_changed():
                raise error
            randomness.set_state(random_state)
            state.round_counts = counts
            return Result(None, error=error)
        return Result(call.outcome, value, error, digest)

    def run_read(self, name: str, function: Callable[[], object], identity: bytes) -> Result:
        """Runs a read, and undoes its changes. Reads with one `identity` are repeats of each other.

        Other calls do not change a read's random numbers, but repeating the read draws anew."""
        step = self._workers.step
        digest = hash_text(identity.hex())
        key = hash_text(f"{digest} {self._state.count_read(digest, step)}")
        call = Call(None, is_read_only=True)
        values: list[object] = []
        with self._runner.script.position.in_call(key, {}), self._changes.undoing(name, values):
            with randomness.seeded(torch.initial_seed(), step, key), self._appends.in_call(False):
                value, error = self._run(call, function, is_journaled=False)
                values.append(value)
        return Result(call.outcome, values[0], error)

    def run_built_in(self, function: Callable[[], object]) -> Result:
        """Runs a read that is known to change nothing."""
        call = Call(None, is_read_only=True)
        with self._runner.script.position.in_call(self._workers.step, {}):
            return Result(call.outcome, *self._run(call, function, is_journaled=False))

    def _run(
        self, call: Call, function: Callable[[], object], is_journaled: bool
    ) -> tuple[object, Exception | None]:
        """Returns the value, or the error for the caller. Raises an error that needs a restart."""
        self._state.begin_call()
        self._cleared = None
        call.around_round = self._appends.in_round
        call.before_step = self._note_cleared_gradients
        self._workers.call = call
        value = failure = None
        try:
            value = function()
        except Exception as error:
            if not call.is_answer(error) or (is_journaled and _is_from_optimizer(error)):
                raise
            self._workers.examine(error)
            self._clear_gradients_again()
            trainable = self._runner.registry.trainable() if call.outcome.gradients else ()
            if any(each.grad is not None for each in trainable):
                raise  # Only a restart takes the step out of an earlier gradient.
            failure = error
        self._workers.call = None
        self._claims = {"whether the endpoint has raised an exception": failure is not None}
        return value, failure

    def _clear_gradients_again(self) -> None:
        for parameter in self._cleared or ():
            parameter.grad = None

    def _note_cleared_gradients(self) -> None:
        """If the call raises after its step, the next update must not find that step's gradient."""
        if self._cleared is None:
            trainable = self._runner.registry.trainable()
            self._cleared = [each for each in trainable if each.grad is None]


def steps_taken() -> int | None:
    """Returns the number of this process's steps with a gradient, or None if it has no job."""
    return current.runner().workers.step if current.has_runner() else None


def on_host(value: object) -> object:
    """Returns `value` with its tensors whole and on the CPU. Call it within `poll`'s exchange."""
    return map_leaves(lambda x: dense(x).cpu() if isinstance(x, torch.Tensor) else x, value)


def _is_from_optimizer(error: Exception) -> bool:
    """Whether an optimizer has raised the error, and so may have applied a part of its step."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    steps = (frame for frame in frames if frame.f_code.co_name == "step")
    return any(isinstance(each.f_locals.get("self"), torch.optim.Optimizer) for each in steps)


def _frame_with(instance: object) -> FrameType:
    """Returns a frame in which the job finds the actor's loaders and iterators.

    With the loop's own frame, the loop's variables would count as the actor's state."""
    return sys._getframe()
