"""The script that `teson launch` runs for a replicated actor."""

from __future__ import annotations

import os
import pickle
import time

from teson.actor import services, startup
from teson.actor.message import script
from teson.common.encoding import codec
from teson.launch.serving import Refusal
from teson.launch.serving.worker import ServingWorker

from .calling import Answer, Callee
from .link import NO_CALL, PULLS, VARIABLE, WAIT_SECONDS, Greeting, Link, Order, Request
from .weights.publisher import Publisher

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

    def connect_for_pulls(self) -> Link:
        link = Link.connect(self._description)
        link.recv_bytes()  # the greeting
        link.send_bytes(PULLS)
        return link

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

    def __init__(self, worker: ServingWorker) -> None:
        self._worker = worker
        self._waiting_seconds = 0.0
        self._due = 0.0

    def note(self, request: Request, reply: bytes, seconds: float) -> None:
        """The front has taken so long over this request."""
        self._waiting_seconds += seconds
        if time.monotonic() < self._due:
            return
        is_idle = request.takes_call and bool(reply) and Order.of(reply).key == NO_CALL
        self._worker.report_service(self._waiting_seconds, is_idle)
        self._waiting_seconds = 0.0
        self._due = time.monotonic() + _REPORT_SECONDS


class CallLoop:
    """Fetches and runs calls. One iteration of the job's loop lasts until the next step.

    Every worker holds an answer until a poll has brought a reply. So if the leader dies in a poll,
    the next leader delivers the same answer."""

    def __init__(self, front: FrontClient, greeting: Greeting) -> None:
        self._front = front
        self._worker = ServingWorker()
        self._publisher = Publisher(self._worker, front.connect_for_pulls, greeting.pulled)
        self._callee = Callee(self._worker, greeting, self._publisher)
        self._reports = ServiceReports(self._worker)
        self._answer: Answer | None = self._callee.answer_of_constructor  # until the front has it
        self._call_seconds = 0.0

    def run(self) -> None:
        """Ends the process once the job has been stopped and saved."""
        for _ in self._worker.iterations():
            self._run_until_step()

    def _run_until_step(self) -> None:
        worker = self._worker
        steps = worker.steps
        order = Order(NO_CALL)
        while worker.steps == steps:
            order, needs_step = self._poll(takes_call=True)
            if order.key != NO_CALL:
                began = time.monotonic()
                self._answer = self._callee.run(order)
                self._call_seconds = time.monotonic() - began
            if needs_step and worker.steps == steps:
                worker.take_empty_step()
        if order.key != NO_CALL:  # The caller need not wait for a checkpoint or a replacement.
            self._poll(takes_call=False)

    def _poll(self, takes_call: bool) -> tuple[Order, bool]:
        """Delivers the last answer, and gets the next call, and whether the job needs a step.

        The order's views are valid only until the next poll."""

        def exchange() -> bytes:
            self._publisher.publish(self._call_seconds)
            answer = self._answer
            request = Request(
                number=self._worker.next_call,
                step=self._worker.steps,
                takes_call=takes_call,
                answered=answer.key if answer else None,
                outcome=answer.receipt.encode() if answer and answer.receipt else b"",
                last_metrics=self._worker.note,
            )
            began = time.monotonic()
            reply = self._front.exchange(request, answer)
            self._reports.note(request, reply, time.monotonic() - began)
            return reply

        reply, needs_step = self._worker.poll(exchange)
        if reply:
            self._answer = None
        return Order.of(reply) if reply else Order(NO_CALL), needs_step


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
    CallLoop(front, greeting).run()


if __name__ == "__main__":
    main()
