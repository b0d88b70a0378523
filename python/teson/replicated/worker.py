"""The script that `teson launch` runs for a replicated actor."""

from __future__ import annotations

import itertools
import os
import pickle
import sys
import time
from functools import partial
from types import FrameType
from typing import Callable

from teson.actor import services, startup
from teson.actor.message import script
from teson.common.encoding import codec
from teson.launch import Refusal, current
from teson.launch.runtime import process
from teson.launch.step.loop_scope import LoopScope
from teson.launch.step.rounds import Claims, Item, Round, RoundKind
from teson.launch.step.runner import StepRunner

from .calling import Answer, Callee
from .link import NO_CALL, VARIABLE, WAIT_SECONDS, Greeting, Link, Order, Request

# After this long without a reply, the leader ends its round, so that nobody takes it for hung.
_REPLY_SECONDS = 4 * WAIT_SECONDS
_REPORT_SECONDS = 1.0


class FrontClient:
    """This worker's link to the front. After the greeting, only the leader uses the link."""

    def __init__(self) -> None:
        if VARIABLE not in os.environ:
            raise Refusal("this run belongs to a replicated actor; start its program to resume it")
        self._description = os.environ[VARIABLE]
        self._link: Link | None = None
        self._awaited: Request | None = None  # the request whose reply is late

    def connect(self) -> Greeting:
        self._link = Link.connect(self._description)
        greeting: Greeting = pickle.loads(self._link.recv_bytes())
        return greeting

    def exchange(self, request: Request, answer: Answer | None) -> bytes:
        """Returns an encoded Order, or nothing if the front has not replied yet.

        A request stays valid until its reply comes, unless another worker has led meanwhile."""
        awaited = self._awaited
        if awaited and (awaited.number, awaited.answered) != (request.number, request.answered):
            self._disconnect()
        encoded = answer.encode() if answer and not self._awaited else b""
        try:
            if not self._link:
                self.connect()
            assert self._link
            if not self._awaited:
                self._link.send([codec.encode(tuple(request))], [encoded])
            self._awaited = None if self._link.has_message(_REPLY_SECONDS) else request
            return b"" if self._awaited else self._link.recv_bytes()
        except (OSError, EOFError):  # If the program has died, the job is about to be stopped.
            self._disconnect()
            time.sleep(WAIT_SECONDS)
            return b""

    def _disconnect(self) -> None:
        if self._link:
            self._link.close()
        self._link = None
        self._awaited = None


class ServiceReports:
    """The leader tells the controller that it serves, and how long it has waited for calls."""

    def __init__(self) -> None:
        self._waiting_seconds = 0.0
        self._due = 0.0

    def note(self, request: Request, reply: bytes, seconds: float) -> None:
        """The front has taken so long over this request."""
        self._waiting_seconds += seconds
        if time.monotonic() < self._due:
            return
        is_idle = request.takes_call and bool(reply) and Order.of(reply).key == NO_CALL
        process.worker().library.teson_script_served(request.number, self._waiting_seconds, is_idle)
        self._waiting_seconds = 0.0
        self._due = time.monotonic() + _REPORT_SECONDS


class CallLoop:
    """Fetches and runs calls. One iteration of the job's loop lasts until the next step."""

    def __init__(self, runner: StepRunner, front: FrontClient, callee: Callee) -> None:
        self._runner = runner
        self._workers = runner.workers
        self._front = front
        self._callee = callee
        self._reports = ServiceReports()
        self._answer: Answer | None = callee.answer_of_constructor  # until the front has it
        self._claims: Claims = {}  # on the call that has just run

    def run(self) -> None:
        """Returns once the job has been stopped and saved."""
        scope = LoopScope("the replicated actor", _frame_with(self._callee.instance))
        for _ in self._runner.script.loop(itertools.count(), scope):
            if self._workers.rehearses:
                self._callee.clean_up()
                self._workers.end()
            self._run_until_step()

    @property
    def _committed_steps(self) -> int:
        return self._workers.step + self._workers.empty_steps

    def _run_until_step(self) -> None:
        steps = self._committed_steps
        order = Order(NO_CALL)
        while self._committed_steps == steps:
            order, needs_step = self._poll(takes_call=True)
            if order.key != NO_CALL:
                self._answer = self._callee.run(order)
                has_raised = bool(self._answer and self._answer.failure)
                self._claims = {"whether the endpoint has raised an exception": has_raised}
            if needs_step and self._committed_steps == steps:
                self._round(RoundKind.empty_step, lambda _: b"")
        if order.key != NO_CALL:  # The caller need not wait for a checkpoint or a replacement.
            self._poll(takes_call=False)

    def _poll(self, takes_call: bool) -> tuple[Order, bool]:
        """Delivers the last answer, and gets the next call, and whether the job needs a step.

        The order's views are valid only until the next poll."""

        def exchange(_: Item) -> bytes:
            answer = self._answer
            request = Request(
                number=self._callee.state.next_call,
                step=self._committed_steps,
                takes_call=takes_call,
                answered=answer.key if answer else None,
                outcome=codec.encode(answer.outcome) if answer and answer.outcome else b"",
            )
            began = time.monotonic()
            reply = self._front.exchange(request, answer)
            self._reports.note(request, reply, time.monotonic() - began)
            return reply

        sharding = self._runner.sharding
        compute = partial(sharding.compute_wave, RoundKind.once, exchange) if sharding else exchange
        reply, needs_step = self._round(RoundKind.poll, compute)
        if reply:
            self._answer = None
        return Order.of(reply) if reply else Order(NO_CALL), bool(needs_step)

    def _round(self, kind: RoundKind, compute: Callable[[Item], bytes]) -> list[bytes]:
        claims: Claims = {
            "call": "the end of a call",
            "the number of calls": self._callee.state.next_call,
            **self._claims,
        }
        self._claims = {}
        return self._runner.script.broadcast(Round(kind, claims, [None], compute))


def _frame_with(instance: object) -> FrameType:
    """Returns a frame in which the job finds the actor's loaders and iterators.

    With the loop's own frame, the loop's variables would count as the actor's state."""
    return sys._getframe()


def main() -> None:
    front = FrontClient()
    greeting = front.connect()
    os.environ.update(greeting.environment)
    startup.adopt_program()
    services.refusal = (
        "a replicated actor cannot call or spawn actors, since every worker and every replay would "
        "do so again; let the other actor call this one"
    )
    script.adopt(greeting.program)
    runner = current.runner()
    runner.workers.has_witnesses = False
    CallLoop(runner, front, Callee(runner, greeting)).run()


if __name__ == "__main__":
    main()
