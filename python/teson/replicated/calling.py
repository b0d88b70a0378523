"""Runs the calls of a replicated actor on one worker. All workers run every call."""

from __future__ import annotations

import os
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Callable, NamedTuple

import torch

from teson.actor import message
from teson.actor.message import script
from teson.common.encoding import codec
from teson.launch import Refusal
from teson.launch.calls import Call, Failure, Outcome, may_be_transient
from teson.launch.runtime import process, randomness
from teson.launch.state.values import dense, hash_text, map_leaves
from teson.launch.step.rounds import is_power_of_two
from teson.launch.step.runner import StepRunner

from .changes import ChangeWatch
from .link import Greeting, Order
from .state import ActorState
from .weights.protocol import ENDPOINT
from .weights.sender import send_from_leader

# Every replicated actor has these read-only endpoints. Each takes the user's object first.
BUILT_IN: dict[str, Callable[..., object]] = {ENDPOINT: send_from_leader}
_SEEDING_BYTES = 4096


class Answer(NamedTuple):
    """What a call has come to. Every worker holds it until the front has it."""

    key: int
    outcome: Outcome | None  # None: a replay leaves the call out.
    value: object = None
    failure: Failure | None = None

    def encode(self) -> bytes:
        """Only the leader calls this, within an item, where it can gather sharded tensors."""
        try:
            return codec.encode((self.failure, map_leaves(_on_host, self.value)))
        except (TypeError, RecursionError) as error:
            problem = TypeError(str(error).replace("the result[1]", "the result"))
            return codec.encode((Failure.of(problem), None))


def _on_host(leaf: object) -> object:
    return dense(leaf).cpu() if isinstance(leaf, torch.Tensor) else leaf


def _is_from_optimizer(error: Exception) -> bool:
    """Whether an optimizer has raised the error, and so may have applied a part of its step."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    steps = (frame for frame in frames if frame.f_code.co_name == "step")
    return any(isinstance(each.f_locals.get("self"), torch.optim.Optimizer) for each in steps)


def _earlier_outcome(data: bytes | memoryview) -> Outcome | None:
    outcome = codec.decode(memoryview(data)) if data else None
    if outcome is not None and not isinstance(outcome, Outcome):
        raise Refusal(
            "the journal has an outcome of an unknown form; use the release that wrote it"
        )
    return outcome


class Callee:
    """The user's object on this worker."""

    def __init__(self, runner: StepRunner, greeting: Greeting) -> None:
        """Runs the user's constructor."""
        self._runner = runner
        self._workers = runner.workers
        self._cleared: list[torch.Tensor] | None = None  # See `_note_cleared_gradients`.
        self._has_warned = False
        self._first_trusted_call = greeting.first_trusted_call
        with script.loading:
            cls, args, kwargs = message.decode(greeting.constructor)
        call = self._workers.call = Call(_earlier_outcome(greeting.outcome), is_read_only=False)
        self.instance = cls(*args, **kwargs)
        self._workers.call = None
        self.state = ActorState(self.instance, runner)
        self._changes = ChangeWatch(self.instance, runner)
        self.answer_of_constructor = Answer(0, call.outcome)

    def run(self, order: Order) -> Answer | None:
        """Runs a call. A void call has no answer."""
        if order.key > 0:
            self.state.next_call = order.key + 1
        if not order.call:
            return None
        earlier = _earlier_outcome(order.outcome)
        call = Call(earlier, is_read_only=order.key < 0)
        call.before_step = self._note_cleared_gradients
        process.worker().output.is_replaying = earlier is not None
        random_state, counts = randomness.get_state(), self.state.round_counts.copy()
        name, value, error = self._run_endpoint(call, order)
        self._cleared = None
        process.worker().output.is_replaying = False
        answer = Answer(order.key, call.outcome, value, Failure.of(error) if error else None)
        call.outcome.has_raised = error is not None
        if call.outcome.gradients:
            call.outcome.arithmetic = self._workers.arithmetic
        if earlier and order.key < self._first_trusted_call:
            earlier.arithmetic = "faulty hardware"  # Its gradients cannot be compared.
        if earlier:
            self._compare(f"call {order.key} ({name})", call.outcome, earlier, error)
        elif error and order.key > 0 and may_be_transient(error) and not call.outcome.failures:
            # A replay would not raise this error at the same place, so it must leave the call out.
            if call.outcome.gradients or self._changes.may_have_changed():
                raise error
            randomness.set_state(random_state)
            self.state.round_counts = counts
            return answer._replace(outcome=None)
        return answer

    def _run_endpoint(self, call: Call, order: Order) -> tuple[str, object, Exception | None]:
        """Returns the endpoint's name, and its value or the error for its caller."""
        name = "an endpoint"
        results: list[object] = []
        with ExitStack() as stack:
            try:
                name, args, kwargs = codec.decode(memoryview(order.call))
                stack.enter_context(self._surrounding(call, order, name, results))
                method = BUILT_IN.get(name) or getattr(type(self.instance), name)
                results.append(method(self.instance, *args, **kwargs))
            except Exception as error:
                if not call.is_answer(error) or (order.key > 0 and _is_from_optimizer(error)):
                    raise
                for parameter in self._cleared or []:
                    parameter.grad = None
                trainable = self._runner.registry.trainable() if call.outcome.gradients else ()
                if any(each.grad is not None for each in trainable):
                    raise  # Only a restart takes the step out of an earlier gradient.
                return name, None, error
        return name, results[0], None

    @contextmanager
    def _surrounding(
        self, call: Call, order: Order, name: str, results: list[object]
    ) -> Iterator[None]:
        position = self._runner.script.position
        step = self._workers.step
        self._workers.call = call
        if order.key > 0:
            with position.in_call(step, self.state.round_counts), self._changes.saving(name):
                yield
        elif name in BUILT_IN:
            with position.in_call(step, {}):
                yield
        else:
            # Other calls do not change a read's random numbers, but repeating the read draws anew.
            ends = hash_text(order.call[:_SEEDING_BYTES].hex() + order.call[-_SEEDING_BYTES:].hex())
            repeats = self.state.count_read(ends, step)
            key = hash_text(f"{ends} {repeats}")
            # A program may poll with one read, and summing a large model each time would be slow.
            undoing = self._changes.undoing(name, is_power_of_two(repeats + 1), results)
            with position.in_call(key, {}), undoing:
                with randomness.seeded(torch.initial_seed(), step, key):
                    yield
        self._workers.call = None

    def _note_cleared_gradients(self) -> None:
        """If the call raises after its step, the next update must not find that step's gradient."""
        if self._cleared is None:
            self._cleared = [
                each for each in self._runner.registry.trainable() if each.grad is None
            ]

    def _compare(
        self, call: str, outcome: Outcome, earlier: Outcome, error: Exception | None
    ) -> None:
        """Raises Refusal if a replayed call has evidently had another effect than at first."""
        is_comparable = process.is_deterministic() and outcome.arithmetic == earlier.arithmetic
        if error and not earlier.has_raised:
            if may_be_transient(error):
                raise error  # Another try may get through.
            difference = f"has raised {error!r}"
        elif earlier.has_raised and not error:
            difference = "has not raised the exception that its caller got"
        elif len(outcome.gradients) != len(earlier.gradients):
            difference = "has taken another number of steps"
        elif is_comparable and outcome.gradients != earlier.gradients:
            difference = "has given another gradient"
        else:
            return
        text = f"in its replay from the journal, {call} {difference}"
        if "TESON_ACCEPT_CHANGES" not in os.environ:
            raise Refusal(
                f"{text}. The actor's code or arguments have changed, or it reads a clock or a "
                "file outside job.once(). To go on regardless, give options=['--accept-changes']"
            )
        if self._workers.leads and not self._has_warned:
            self._has_warned = True
            self._workers.warn(text)

    def clean_up(self) -> None:
        method = getattr(self.instance, "__cleanup__", None)
        if method:
            method(None)
