"""Puts the calls of a replicated actor in order, and hands them to whichever worker leads."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError
from typing import NamedTuple

from teson.actor import SupervisionError, services
from teson.common.encoding import codec
from teson.notices import NotChecked, Unanswered

from .job_client import Checkpoint
from .journal import DamagedJournal, Journal, Kind
from .link import NO_CALL, WAIT_SECONDS, Order, Request
from .metrics import MetricsLog
from .named_checkpoints import ORIGIN_FILE
from .pruning import Pruner
from .weights.protocol import ENDPOINT

INTERRUPTIONS_MAX = 10
_VOID = b""  # the outcome of a call that the workers skip
_UNKNOWN = codec.encode(None)  # the outcome of a call that is only known to have run


class _Pending(NamedTuple):
    """A call whose caller waits."""

    answer: Future[bytes]
    call: bytes  # Only a read, or a call that is the next to run, stays in memory.
    after: int = 0  # A read follows all journaled calls before this number.


class Sequencer:
    """Any thread may call the methods. `on_failure` gets the reason why the actor cannot go on.

    A call is synced to the journal before any worker sees it, and its outcome before its caller
    gets the answer. So the workers can reach any answered state again, from any checkpoint.

    The leader gets call n + 1 only in the exchange that delivers the answer to call n, or later. So
    at most one call has run without an outcome in the journal. A call is marked as void only when
    the workers ask for it, since only then is it certain that their state lacks the call."""

    def __init__(
        self,
        journal: Journal,
        pruner: Pruner,
        metrics: MetricsLog,
        on_failure: Callable[[str], None],
    ) -> None:
        self._metrics = metrics
        self._journal = journal
        self._pruner = pruner
        self._on_failure = on_failure
        self._changed = threading.Condition()
        self._pending: dict[int, _Pending] = {}  # by key
        self._reads: dict[int, _Pending] = {}  # the same, for the reads alone
        self._read_keys = itertools.count(-1, -1)
        # A new journal learns its first number from the workers, and these calls wait for that.
        self._early: list[tuple[bytes, bool, Future[bytes]]] = []
        self._needed = 0  # the number that the workers have last asked for
        self._seen_end = journal.end  # No worker can have run a call from this number on.
        self._running: int | None = None  # the key of the call that the workers have got
        self._has_answered = False  # whether the running job has answered a waiting caller
        self._interruptions = 0  # of jobs in a row that have answered no caller
        self._fatal: dict[int, str] = {}  # by key: why the job has failed within that call
        self._failure: str | None = None
        self._first_own_call = journal.end  # Earlier programs have made the calls before this one.
        self._has_named_void = False
        self._holds: list[int] = []  # No call from the least of these numbers on may run.
        self.answered_call = 0  # the latest journaled call that has an outcome
        if journal.has_begun:
            last = self.answered_call = journal.last_outcome()
            metrics.open(end=last + 1)
            # The program may have died between this outcome and its metrics.
            self._log(last, journal.read(Kind.OUTCOME, last) or b"", is_read=False)

    def submit(self, call: bytes, is_read: bool) -> Future[bytes]:
        """Returns the future of the encoded answer."""
        answer: Future[bytes] = Future()
        with self._changed:
            if self._journal.has_begun or self._failure:
                self._accept(call, is_read, answer)
            else:
                self._early.append((call, is_read, answer))
            self._changed.notify_all()
        return answer

    def _accept(self, call: bytes, is_read: bool, answer: Future[bytes]) -> None:
        if self._failure:
            _settle(answer, SupervisionError(self._failure))
        elif is_read:
            key = next(self._read_keys)
            self._pending[key] = self._reads[key] = _Pending(answer, call, self._journal.end)
        else:
            try:
                number = self._pruner.add_call(call)
            except OSError as error:
                problem = f"the journal in '{self._journal.folder}' cannot take this call"
                _settle(answer, OSError(f"{problem}, so it has had no effect: {error}"))
            except DamagedJournal as error:
                self.fail(str(error))
                _settle(answer, SupervisionError(str(error)))
            else:
                self._pending[number] = _Pending(answer, call if number == self._needed else b"")

    def history(self) -> tuple[bytes, int]:
        """Returns the last two fields of a Greeting."""
        with self._changed:
            return self._journal.read(Kind.OUTCOME, 0) or b"", self._journal.first_trusted_call()

    def exchange(self, request: Request, answer: bytes) -> Order:
        """Takes the leader's answer to the last call, and waits a while for the next call."""
        with self._changed:
            try:
                if not self._failure:
                    self._take(request, answer)
                if request.takes_call:
                    self._changed.wait_for(lambda: self._next_key(request.number), WAIT_SECONDS)
                    if key := self._next_key(request.number):
                        return self._order(key)
            except DamagedJournal as error:
                self.fail(str(error))
            except OSError as error:
                self.fail(f"cannot use the journal in '{self._journal.folder}': {error}")
            except Exception as error:  # The callers would otherwise wait forever.
                self.fail(f"an internal error of Tesón: {error!r}")
            return Order(NO_CALL)

    def _take(self, request: Request, answer: bytes) -> None:
        journal = self._journal
        if not journal.has_begun:
            self._begin(request.number)
        if not journal.first <= request.number <= self._seen_end:
            self.fail(
                f"the workers' state continues with call {request.number}, but the journal in "
                f"'{journal.folder}' has only calls {journal.first} to {self._seen_end - 1}. To go "
                "on from that state and lose the later calls, move the journal away"
            )
            return
        if (key := request.answered) is not None:
            is_kept = key >= journal.first or (key == 0 and journal.first == 1)
            if is_kept and not journal.has(Kind.OUTCOME, key):
                journal.add_outcome(key, request.outcome)
                self._log(key, request.outcome, is_read=False)
            elif key in self._reads:
                self._log(request.number - 1, request.outcome, is_read=True)
            self.answered_call = max(self.answered_call, key)
            self._has_answered |= key in self._pending
            self._finish(key, answer)
        # A checkpoint can have a call whose answer never arrived.
        last = request.number - 1
        if last >= journal.first and not journal.has(Kind.OUTCOME, last):
            self._log(last, request.last_metrics, is_read=False)  # A crash here repeats this.
            journal.add_outcome(last, _UNKNOWN)
            self._finish(last, RuntimeError("the call has taken effect, but its answer was lost"))
        self._needed = request.number
        self._pruner.note(request.step, request.number)
        if request.number in self._holds:
            self._pruner.want(request.number)
        self._changed.notify_all()

    def _log(self, number: int, outcome: bytes, is_read: bool) -> None:
        try:
            self._metrics.add(number, outcome, is_read)
        except OSError as error:
            services.warn(NotChecked(f"cannot write the metrics of call {number}: {error}"))

    def _begin(self, number: int) -> None:
        self._journal.begin_segment(number)
        self._needed = self._seen_end = number
        self._first_own_call = number
        self._metrics.open(end=number)
        if number > 1 and not (self._journal.folder / ORIGIN_FILE).exists():
            text = (
                f"'{self._journal.folder}' has no journal, so the actor goes on from its newest "
                f"checkpoint. Any call after call {number - 1} is lost"
            )
            services.warn(NotChecked(text))
        while self._early:
            self._accept(*self._early.pop(0))

    def _next_key(self, number: int) -> int:
        if self._failure:
            return NO_CALL
        for key, read in itertools.islice(self._reads.items(), 1):
            if read.after <= number:
                return key
        return number if number < min([self._journal.end, *self._holds]) else NO_CALL

    def _order(self, key: int) -> Order:
        if key < 0:
            self._running = key
            return Order(key, call=self._reads[key].call)
        self._seen_end = max(self._seen_end, key + 1)
        if key < self._first_own_call and not self._journal.has(Kind.OUTCOME, key):
            self._leave_out(key)
        if (reason := self._fatal.pop(key, None)) and not self._journal.has(Kind.OUTCOME, key):
            self._journal.add_outcome(key, _VOID)
            self._finish(key, _void(reason))
        outcome = self._journal.read(Kind.OUTCOME, key)
        if outcome == _VOID:
            return Order(key)
        self._running = key
        call = self._pending[key].call if key in self._pending else b""
        return Order(key, outcome or b"", call or self._journal.read(Kind.CALL, key) or b"")

    def _leave_out(self, key: int) -> None:
        """An earlier program has given this call up, perhaps since the call never returns."""
        if not self._has_named_void:
            self._has_named_void = True
            name = _endpoint_of(self._journal.read(Kind.CALL, key) or b"")
            later = self._first_own_call - key - 1
            others = f" and {later} later calls" if later else ""
            text = (
                f"the last program has ended without an answer to call {key} ({name}){others}. "
                "Such calls are left out"
            )
            services.warn(Unanswered(text))
        self._journal.add_outcome(key, _VOID)

    def _finish(self, key: int, result: bytes | Exception) -> None:
        if self._running == key:
            self._running = None
        self._reads.pop(key, None)
        if pending := self._pending.pop(key, None):
            _settle(pending.answer, result)

    def on_job_failure(self, reason: str) -> bool:
        """Returns whether another job may get further. An unanswered running call is left out.

        Each restart needs a call that was answered or left out, so restarts cannot loop."""
        with self._changed:
            key, self._running = self._running, None
            has_answered, self._has_answered = self._has_answered, False
            if key is None or self._journal.has(Kind.OUTCOME, key):
                return has_answered
            if key not in self._pending:  # Its caller was an earlier program.
                services.warn(
                    Unanswered(f"call {key} is left out, since the job has failed in it: {reason}")
                )
            if key < 0:
                self._finish(key, _void(reason))
            else:
                self._fatal[key] = reason
            return True

    def on_job_interruption(self) -> bool:
        """A signal has ended the job, which is no fault of a call. Returns whether to try again."""
        with self._changed:
            self._running = None
            has_answered, self._has_answered = self._has_answered, False
            self._interruptions = 1 if has_answered else self._interruptions + 1
            return self._interruptions < INTERRUPTIONS_MAX

    def wait_while_busy(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self.is_busy, seconds)

    @property
    def is_busy(self) -> bool:
        """Whether a pull would have to wait for a call of the user's endpoints, or for a replay."""
        with self._changed:
            has_read = any(_endpoint_of(each.call) != ENDPOINT for each in self._reads.values())
            return not self._failure and (has_read or self._needed < self._journal.end)

    def hold(self) -> int | None:
        """Keeps later calls from running until `checkpoint` ends, and returns its argument."""
        with self._changed:
            if not self._journal.has_begun:
                return None
            self._holds.append(self._journal.end)
            return self._journal.end

    @contextlib.contextmanager
    def checkpoint(self, number: int | None, check: Callable[[], None]) -> Iterator[Checkpoint]:
        """Waits for a checkpoint with just the calls before `hold`. Raises SupervisionError.

        `check` is called meanwhile, and raises to end the wait."""
        with self._changed:
            self._changed.wait_for(lambda: self._journal.has_begun or self._failure)
            number = self.hold() if number is None else number
        try:
            while not (found := self._wait_for_checkpoint(number)):
                check()
            yield found
        finally:
            with self._changed:
                if number is not None:
                    self._holds.remove(number)
                self._changed.notify_all()

    def _wait_for_checkpoint(self, number: int | None) -> Checkpoint | None:
        with self._changed:
            self._changed.wait(WAIT_SECONDS)
            if self._failure or number is None:
                raise SupervisionError(self._failure)
            return self._pruner.checkpoint_before(number)

    def wait_until_idle(self) -> str | None:
        """Waits until all calls have been answered, or else returns why the actor has failed."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._pending or self._early))
            return self._failure

    def fail(self, reason: str) -> None:
        with self._changed:
            if not self._failure:
                self._on_failure(reason)
            self.end(reason)

    def end(self, reason: str) -> None:
        """Refuses all calls from now on, and no longer touches the journal."""
        with self._changed:
            self._failure = self._failure or reason
            for key in list(self._pending):
                self._finish(key, SupervisionError(self._failure))
            while self._early:
                self._accept(*self._early.pop())
            self._changed.notify_all()


def _endpoint_of(call: bytes) -> str:
    """Decodes only the name, since the arguments may need the workers' libraries."""
    start = len(codec.encode(()))
    name = call[start + len(codec.encode("")) :]
    return name[: int.from_bytes(call[start + 1 : start + 9], "little")].decode(errors="replace")


def _void(reason: str) -> RuntimeError:
    return RuntimeError(f"the call has had no effect, since the job has failed in it: {reason}")


def _settle(answer: Future[bytes], result: bytes | Exception) -> None:
    with contextlib.suppress(InvalidStateError):  # The front is stopping, and has cancelled it.
        if isinstance(result, Exception):
            answer.set_exception(result)
        else:
            answer.set_result(result)
