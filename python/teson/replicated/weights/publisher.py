"""Serves pulls on a replicated actor's leader, also while a call is running there."""

from __future__ import annotations

import collections
import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial

from teson.common.encoding import codec
from teson.launch.serving.worker import ServingWorker

from ..link import Link
from .connection import ERRORS
from .protocol import Request, Status, Taste, taste_of, with_pulled
from .sender import REFUSALS, Sender

# A version is dropped once so many updates in a row have been published for nobody.
_UNPULLED_MAX = 16


class Publisher:
    """Keeps a version of each module that generators pull, for the pulls that would have to wait.

    The leader calls `publish` after each journaled call, and before its answer leaves. So a pull
    that follows an answer never gets an older version. A thread takes the front's pulls over a link
    of their own, and declines one unless this worker has published after all answered calls."""

    def __init__(
        self, worker: ServingWorker, connect: Callable[[], Link], pulled: list[Taste]
    ) -> None:
        """`pulled` says what generators have asked for before this worker began."""
        self._pulled = pulled  # A worker that comes to lead publishes these unasked.
        self._worker = worker
        self._connect = connect
        self._sender = Sender(worker.updates_of)
        self._published_call = 0
        self._unpulled = collections.Counter[Taste]()  # the new versions since the last pull
        self._check_seconds = 0.0  # how long the quickest renewal has taken
        self._thread: threading.Thread | None = None

    def send(self, name: str, requests: list[Request], has_waited: bool) -> Status:
        """Serves a pull between two calls. All workers call this."""
        status: Status = self._worker.once(partial(self._send, name, requests, has_waited))
        if not self._worker.leads:
            self._pulled = with_pulled(self._pulled, name, requests, has_waited)
        return status

    def _send(self, name: str, requests: list[Request], has_waited: bool) -> Status:
        learner = self._worker.instance
        self.publish(call_seconds=0.0)
        status = self._sender.send(learner, name, requests)
        for request in requests if status == Status.SENT else ():
            taste = taste_of(name, request)
            # A broadcast needs no copy in host memory, unless generators pull during updates.
            if has_waited and taste not in self._sender.versions:
                self._sender.renew(learner, taste, [request])
            self._unpulled[taste] = 0
        self._listen()
        return status

    def publish(self, call_seconds: float) -> None:
        """Only a checksum shows a write to a buffer's `.data`, so a check follows any slow call."""
        number = self._worker.next_call - 1
        if number == self._published_call and not self._pulled:
            return
        has_written = self._worker.has_written_weights or number > self._published_call + 1
        is_due = has_written or call_seconds > self._check_seconds
        if self._sender.versions and (
            is_due or self._sender.may_be_outdated(self._worker.instance)
        ):
            began = time.monotonic()
            for taste in list(self._sender.versions):
                if not self._renew(taste):
                    versions = self._sender.versions.items()
                    self._sender.versions = {key: each for key, each in versions if key != taste}
            seconds = time.monotonic() - began
            self._check_seconds = min(self._check_seconds or seconds, seconds)
        while self._pulled:
            if (taste := self._pulled.pop()) not in self._sender.versions:
                self._unpulled[taste] = 0
                self._renew(taste)
        self._published_call = number
        self._listen()

    def _renew(self, taste: Taste) -> bool:
        """Returns whether the version is up to date, and worth keeping."""
        if self._sender.has_backlog():
            return False
        earlier = self._sender.versions.get(taste)
        try:
            version = self._sender.renew(self._worker.instance, taste, [])
        except REFUSALS:  # The next pull gets this error.
            return False
        if earlier and version.number != earlier.number:
            self._unpulled[taste] += 1
        return self._unpulled[taste] <= _UNPULLED_MAX

    def _listen(self) -> None:
        if self._sender.versions and not (self._thread and self._thread.is_alive()):
            self._thread = threading.Thread(target=self._serve, name="pulls", daemon=True)
            self._thread.start()

    def _serve(self) -> None:
        with contextlib.suppress(*ERRORS), contextlib.closing(self._connect()) as link:
            while True:
                name, requests, answered_call = codec.decode(memoryview(link.recv_bytes()))
                if self._published_call < answered_call:  # Another worker leads.
                    return
                link.send_bytes(codec.encode(self._send_published(name, requests)))

    def _send_published(self, name: str, requests: list[Request]) -> bool:
        published = self._sender.versions
        tastes = [taste_of(name, each) for each in requests]
        pairs = list(zip(tastes, requests))
        if not all(each in published and published[each].can_serve(x) for each, x in pairs):
            return False
        for taste, request in pairs:
            self._unpulled[taste] = 0
            published[taste].send(request, is_stand_in=True)
        return True
