"""Futures, through which a caller waits for replies, by blocking or with asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import ctypes
import math
import threading
import time
import weakref
from collections.abc import Callable, Generator
from typing import Any, Generic, NamedTuple, TypeVar

from teson.common.encoding.arrays import MEMORY

from . import message, native
from .errors import Raised, SupervisionError

R = TypeVar("R")

# If an event loop awaits no other call, an awaited call blocks the loop for up to this long. A fast
# reply is then read on the loop's thread, which saves the I/O thread's detour and two loop turns.
_BRIEF_SECONDS = 250e-6


class Failed(NamedTuple):
    """Wraps an error, to tell it from an exception that an endpoint has returned as its value."""

    error: BaseException


class Replies:
    """Collects the replies to one call. `arrived` lists (rank, value or Failed) as they arrive."""

    __slots__ = ("name", "size", "arrived", "failure", "handle", "lock", "_last")

    def __init__(self, handle: int, name: str, size: int) -> None:
        self.handle, self.name, self.size = handle, name, size
        self.arrived: list[tuple[int, Any]] = []
        self.failure: BaseException | None = None
        self.lock = threading.Lock()
        self._last = native.Arrival()

    def __del__(self, drop: Any = native.drop) -> None:
        if self.handle:
            drop(self.handle)

    def receive(self, known: int, seconds: float) -> bool:
        """Returns whether more than `known` replies have arrived within `seconds`."""
        with self.lock:
            if len(self.arrived) > known:
                return True
            last = self._last
            # A KeyboardInterrupt may have come between taking the last reply and adding it.
            is_left_over = last[1] and (not known or self.arrived[-1][0] != last[0])
            if not is_left_over and not native.next_reply(self.handle, seconds, last):
                return False
            rank, address, size, is_error = last[:]
            self._add(rank, self._decode(MEMORY[address : address + size], is_error))
            return True

    def _decode(self, data: memoryview, is_error: int) -> Any:
        if is_error:
            return Failed(SupervisionError(f"{self.name}: {str(data, errors='replace')}"))
        try:
            value = message.decode(data)
        except Exception as error:
            return Failed(ValueError(f"{self.name}: cannot unpickle the result: {error!r}"))
        return Failed(value.error()) if type(value) is Raised else value

    def _add(self, rank: int, value: Any) -> None:
        if self.failure is None and type(value) is Failed:
            self.failure = value.error
        self.arrived.append((rank, value))
        if len(self.arrived) == self.size:
            handle, self.handle = self.handle, 0
            native.drop(handle)


class Future(Generic[R]):
    """The result of a message that has been sent. Dropping a future does not cancel the endpoint.

    Only one thread at a time may wait for a future, or for the futures of one `stream`.
    """

    __slots__ = ("_replies", "_count", "_combine", "_fails_fast", "__weakref__")

    def __init__(
        self,
        replies: Replies,
        count: int,
        combine: Callable[[list[tuple[int, Any]]], R] | None = None,
        fails_fast: bool = False,
    ) -> None:
        """The future needs `count` replies. Without `combine`, its result is the last reply."""
        self._replies, self._count = replies, count
        self._combine, self._fails_fast = combine, fails_fast

    def get(self, timeout: float | None = None) -> R:
        """Blocks for the result. After a TimeoutError, `get` may be called again."""
        end = math.inf if timeout is None else time.monotonic() + timeout
        while not self._advance(native.WAIT_SECONDS_MAX, end):
            if time.monotonic() >= end:
                replies = self._replies
                silent = sorted(set(range(replies.size)) - {rank for rank, _ in replies.arrived})
                ranks = f" from ranks {silent}" if replies.size > 1 else ""
                raise TimeoutError(f"{replies.name}: no reply{ranks} within {timeout:g} s")
        return self._result()

    def __await__(self) -> Generator[Any, None, R]:
        yield from self._wait(asyncio.get_running_loop())
        return self._result()

    def result(self, timeout: float | None = None) -> R:
        """Is another name for `get`."""
        return self.get(timeout)

    def exception(self, timeout: float | None = None) -> Exception | None:
        """Blocks like `get`, but returns the exception that `get` would raise, or None."""
        try:
            self.get(timeout)
        except Exception as error:
            return error
        return None

    def as_asyncio(self) -> asyncio.Future[R]:
        return asyncio.ensure_future(self)

    def _wait(self, loop: asyncio.AbstractEventLoop) -> Generator[Any, None, None]:
        waker = _wakers.get(id(loop)) or _wakers.setdefault(id(loop), _Waker(loop))
        yield  # Other tasks get a turn, even if the reply is there.
        if not waker.waiting and self._advance(_BRIEF_SECONDS, time.monotonic() + _BRIEF_SECONDS):
            return
        token = id(self._replies)
        with self._replies.lock:
            if self._replies.handle:
                native.notify(self._replies.handle, waker.handle, token)
        while not self._advance(0.0):
            news = loop.create_future()
            waiting = waker.waiting.setdefault(token, set())
            waiting.add(news)
            try:
                yield from news
            finally:
                waiting.remove(news)
                if not waiting:
                    del waker.waiting[token]

    def _advance(self, seconds: float, end: float = math.inf) -> bool:
        """Takes replies, waiting up to `seconds` for each. Returns whether the result is known."""
        replies = self._replies
        while (known := len(replies.arrived)) < self._count:
            if self._fails_fast and replies.failure:
                break
            if end < math.inf:
                seconds = max(0.0, min(seconds, end - time.monotonic()))
            if not replies.receive(known, seconds):
                return False
        return True

    def _result(self) -> R:
        replies = self._replies
        if self._fails_fast and replies.failure:
            raise replies.failure
        if self._combine:
            return self._combine(replies.arrived)
        value: R = replies.arrived[self._count - 1][1]
        if isinstance(value, Failed):
            raise value.error
        return value


class _ThreadFuture(Future[R]):
    def __init__(self, done: concurrent.futures.Future[R]) -> None:
        self._done = done

    def get(self, timeout: float | None = None) -> R:
        if not concurrent.futures.wait([self._done], timeout).done:
            raise TimeoutError(f"no result within {timeout:g} s")
        return self._done.result()

    def __await__(self) -> Generator[Any, None, R]:
        return asyncio.wrap_future(self._done).__await__()


def in_thread(function: Callable[..., R], /, *args: object, **kwargs: object) -> Future[R]:
    """Runs the function on a daemon thread. With asyncio.to_thread, Python would wait at exit."""
    done: concurrent.futures.Future[R] = concurrent.futures.Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(function(*args, **kwargs))
        except Exception as error:
            done.set_exception(error)
        except BaseException as error:  # A SystemExit must not end the awaiting actor.
            done.set_exception(RuntimeError(repr(error)))

    threading.Thread(target=run, daemon=True).start()
    return _ThreadFuture(done)


class _Waker:
    """Wakes the tasks of one event loop through one eventfd, without a thread for each call."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        fd = ctypes.c_int()
        self.handle = native.waker(ctypes.byref(fd))
        self.waiting: dict[int, set[asyncio.Future[None]]] = {}
        loop.add_reader(fd.value, self._wake)

    def __del__(self, drop: Any = native.drop_waker) -> None:
        drop(self.handle)

    def _wake(self) -> None:
        while token := native.woken(self.handle):
            for news in self.waiting.get(token, ()):
                if not news.done():
                    news.set_result(None)


# The waker of each event loop, by the loop's id. Only the loop holds its waker, so closing the loop
# frees the waker's descriptor.
_wakers: weakref.WeakValueDictionary[int, _Waker] = weakref.WeakValueDictionary()
