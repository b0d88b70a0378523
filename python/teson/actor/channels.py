"""Channels, and other ways to collect replies."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import functools
import queue
import weakref
from collections.abc import Callable, Generator, Iterable
from typing import Any, Generic, TypeVar

from . import message, ports, services
from .actor_mesh import Endpoint
from .errors import Raised
from .future import Future, in_thread
from .ports import Port
from .process import this_proc

R = TypeVar("R")


class _Inbox:
    def __init__(self) -> None:
        self.values: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self.waiters: list[concurrent.futures.Future[None]] = []

    def put(self, data: bytes) -> None:
        self.values.put(data)
        for waiter in self.waiters.copy():
            with contextlib.suppress(concurrent.futures.InvalidStateError):
                waiter.set_result(None)


class _Receipt(Future[R]):
    """The future of `recv`. It takes a value only during a wait, so a timeout loses no value."""

    def __init__(self, receiver: PortReceiver[R]) -> None:
        self._receiver = receiver
        self._data = b""

    def get(self, timeout: float | None = None) -> R:
        try:
            self._data = self._data or self._receiver._inbox.values.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError(f"no value has arrived within {timeout:g} s") from None
        value: R = message.decode(self._data)
        if isinstance(value, Raised):
            raise value.error()
        return value

    def __await__(self) -> Generator[Any, None, R]:
        inbox = self._receiver._inbox
        yield  # Other tasks get a turn, even if the senders never pause.
        while not self._data:
            waiter: concurrent.futures.Future[None] = concurrent.futures.Future()
            inbox.waiters.append(waiter)
            try:
                self._data = inbox.values.get_nowait()
            except queue.Empty:
                yield from asyncio.wrap_future(waiter)
            finally:
                inbox.waiters.remove(waiter)
        return self.get()


class PortReceiver(Generic[R]):
    """The receiving end of a channel. A receiver cannot be sent to another process."""

    def __init__(self) -> None:
        self._inbox = _Inbox()

    def recv(self) -> Future[R]:
        services.check_process()
        return _Receipt(self)


class Channel(Generic[R]):
    @staticmethod
    def open(once: bool = False) -> tuple[Port[R], PortReceiver[R]]:
        """Returns both ends of a queue. `once` is accepted for Monarch's programs, and ignored."""
        this_proc()
        receiver: PortReceiver[R] = PortReceiver()
        key = next(ports.keys)
        ports.sinks[key] = receiver._inbox.put
        weakref.finalize(receiver, ports.sinks.pop, key)
        return Port(services.own_proc, key), receiver


def send(
    endpoint: Endpoint[..., R],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    port: Port[R] | None = None,
    selection: str = "all",
) -> None:
    """Calls all ranks, or one if `selection` is "choose". The results go to `port`."""
    if selection == "choose":
        endpoint = endpoint._any_rank()
    elif selection != "all":
        raise ValueError(f"selection: expected 'all' or 'choose', found {selection!r}")
    if port is None:
        endpoint.broadcast(*args, **kwargs)
    else:
        in_thread(_forward, endpoint.stream(*args, **kwargs), port)


def _forward(replies: Iterable[Future[R]], port: Port[R]) -> None:
    for reply in replies:
        try:
            port.send(reply.get())
        except Exception as error:
            port.exception(error)


@dataclasses.dataclass
class Accumulator(Generic[R]):
    """Calls all ranks, and folds their results in the order of arrival."""

    endpoint: Endpoint[..., Any]
    identity: R
    combine: Callable[[R, Any], R]

    def accumulate(self, /, *args: Any, **kwargs: Any) -> Future[R]:
        results = (reply.get() for reply in self.endpoint.stream(*args, **kwargs))
        return in_thread(functools.reduce, self.combine, results, self.identity)
