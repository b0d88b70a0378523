"""Runs the calls of a replicated actor on one worker. All workers run every call."""

from __future__ import annotations

import os
from functools import partial
from typing import Any, NamedTuple

from teson.actor import message
from teson.actor.message import script
from teson.common.encoding import codec
from teson.launch.serving import Failure, Refusal, may_be_transient
from teson.launch.serving.worker import Result, ServingWorker, digest_of, on_host, steps_taken

from . import metrics, receipts
from .link import Greeting, Order
from .receipts import Receipt
from .weights.protocol import ENDPOINT
from .weights.publisher import Publisher

_SEEDING_BYTES = 4096  # of each end of a read


class Answer(NamedTuple):
    """What a call has come to. Every worker holds it until the front has it."""

    key: int
    receipt: Receipt | None  # None: a replay leaves the call out.
    value: object = None
    failure: Failure | None = None

    def encode(self) -> bytes:
        """Only the leader calls this, within a poll, where it can gather sharded tensors."""
        try:
            return codec.encode((self.failure, on_host(self.value)))
        except (TypeError, RecursionError) as error:
            problem = TypeError(str(error).replace("the result[1]", "the result"))
            return codec.encode((Failure.of(problem), None))


class Callee:
    """Decodes orders for the user's object, and holds each replay to the journal."""

    def __init__(self, worker: ServingWorker, greeting: Greeting, publisher: Publisher) -> None:
        """Runs the user's constructor."""
        self._worker = worker
        self._publisher = publisher
        self._warned: set[str] = set()
        self._first_trusted_call = greeting.first_trusted_call
        with script.loading:
            cls, args, kwargs = message.decode(greeting.constructor)
        self._arguments = digest_of((args, kwargs))
        earlier = receipts.decode(greeting.outcome)
        outcome = worker.construct(partial(cls, *args, **kwargs), earlier and earlier.outcome)
        self.answer_of_constructor = Answer(0, Receipt(outcome, None, None, []))

    def run(self, order: Order) -> Answer | None:
        """Runs a call. A void call has no answer."""
        worker = self._worker
        if not order.call:
            worker.skip_call(order.key)
            return None
        earlier = receipts.decode(order.outcome)
        name, function = self._decode(order)
        with metrics.collecting(steps_taken, lambda: worker.is_in_item) as logged:
            if order.key > 0:
                result = worker.run_call(order.key, name, function, earlier and earlier.outcome)
            elif name == ENDPOINT:
                result = worker.run_built_in(function)
            else:
                ends = bytes(order.call[:_SEEDING_BYTES]) + bytes(order.call[-_SEEDING_BYTES:])
                result = worker.run_read(name, function, ends)
        if earlier:
            self._compare(f"call {order.key} ({name})", result, earlier, order.key)
        if order.key > 0:
            worker.note = receipts.encode_metrics(logged if result.outcome else [])
        receipt = None
        if result.outcome:
            receipt = Receipt(result.outcome, (*result.digest,), (*self._arguments,), logged)
        failure = Failure.of(result.error) if result.error else None
        return Answer(order.key, receipt, result.value, failure)

    def _decode(self, order: Order) -> tuple[str, Any]:
        """Returns the endpoint's name, and a function that calls it. Any error is the caller's."""
        instance = self._worker.instance
        try:
            name, args, kwargs = codec.decode(memoryview(order.call))
        except ValueError as error:
            return "an endpoint", partial(_raise, error)
        if name == ENDPOINT:
            return name, partial(self._publisher.send, *args)
        return name, lambda: getattr(type(instance), name)(instance, *args, **kwargs)

    def _compare(self, call: str, result: Result, earlier: Receipt, number: int) -> None:
        """Raises Refusal if a replayed call has evidently had another effect than at first.

        Other hardware, or a timing, may change numbers rightly. That case gets a warning."""
        old, new = earlier.outcome, result.outcome
        assert new
        is_comparable = bool(new.arithmetic) and new.arithmetic == old.arithmetic
        is_comparable &= number >= self._first_trusted_call  # or faulty hardware has computed it
        is_other_answer = earlier.answer not in (None, result.digest)
        if result.error and not old.has_raised:
            if may_be_transient(result.error):
                raise result.error  # Another try may get through.
            difference = f"has raised {result.error!r}"
        elif old.has_raised and not result.error:
            difference = "has not raised the exception that its caller got"
        elif earlier.arguments not in (None, self._arguments):
            difference = "follows a constructor with other arguments"
        elif len(new.gradients) != len(old.gradients):
            difference = "has taken another number of steps"
        elif is_comparable and new.gradients != old.gradients:
            difference = "has given another gradient"
        elif is_comparable and earlier.answer and earlier.answer[0] != result.digest.exact:
            difference = "has given another answer"
        else:
            if is_other_answer:
                cause = "a timing" if is_comparable else "other hardware"
                self._warn_once(call, f"has given other numbers, which {cause} would explain")
            return
        if "TESON_ACCEPT_CHANGES" not in os.environ:
            raise Refusal(
                f"in its replay from the journal, {call} {difference}. The actor's code or "
                "arguments have changed, or it reads a clock, a file or unseeded random numbers "
                "outside job.once(). To go on regardless, give options=['--accept-changes']"
            )
        self._warn_once(call, difference)

    def _warn_once(self, call: str, difference: str) -> None:
        if self._worker.leads and difference not in self._warned:
            self._warned.add(difference)
            self._worker.warn(f"in its replay from the journal, {call} {difference}")


def _raise(error: Exception) -> None:
    raise error
