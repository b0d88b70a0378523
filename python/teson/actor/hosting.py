"""Runs the actors of this process. The runtime calls `handle` on each actor's own thread."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import functools
import inspect
import os
import queue
import threading
import traceback
from collections.abc import Callable, Coroutine
from typing import Any

from teson.common.encoding.arrays import MEMORY, Message
from teson.notices import Unanswered

from . import message, native, ports, services
from .actor import ActorInstance, endpoints_of, running
from .actor_mesh import BUILT_IN
from .errors import MeshFailure, Raised, SupervisionError
from .message import script

_INIT, _SUPERVISE, _FAIL, _APPLY = range(len(BUILT_IN))
_GIL_STATE_LOCKED = 0

hosted: dict[int, HostedActor] = {}
_thread = threading.local()


class HostedActor:
    """One actor of this process, with the user's object and the methods of its endpoints.

    A synchronous actor's methods run on the thread that delivers its messages. If any method is
    async, all methods run on an event loop in a second thread, so that background tasks go on
    between messages.

    A `port` is the runtime's handle for the reply to one call. A broadcast has no port.
    """

    def __init__(
        self, instance: ActorInstance, class_name: str, endpoints: tuple[str, ...]
    ) -> None:
        self._instance, self._class_name = instance, class_name
        self._names = BUILT_IN + endpoints
        self._methods: dict[int, Callable[..., Any]] = {
            _INIT: self._construct,
            _SUPERVISE: self._supervise,
            _APPLY: lambda function, *args: function(self._object, *args),
        }
        self._object: Any = None
        self._failure: str | None = None
        self._is_stopping = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._background = _BackgroundTasks(f"{instance.name} (rank {instance.rank.rank})")
        self._supervising: asyncio.Lock | None = None
        self._takes_port: set[int] = set()
        # The open calls of endpoints with an explicit response port, by the key of that Port.
        self._unanswered: dict[int, int | None] = {}

    @property
    def name(self) -> str:
        return self._instance.name

    def start(self, arguments: bytes) -> None:
        actor = self._instance.number
        hosted[actor] = self
        native.control(
            "host_actor",
            actor=actor,
            name=self.name,
            class_name=self._class_name,
            endpoints=self._names,
        )
        self._send_self(_INIT, (arguments, len(arguments)))

    def report(self, failure: MeshFailure) -> None:
        """Schedules `__supervise__` for the next await or message. Any thread may call this."""
        if self._loop:
            self._start_task(self._run_async(_SUPERVISE, (b"", (failure,), {}), None, None))
        else:
            self._send_self(_SUPERVISE, message.encode_call("__supervise__", b"", (failure,), {}))

    def fail(self, reason: str) -> None:
        """Ends the actor as a failure, after its current message. Any thread may call this."""
        self._failure = self._failure or reason
        self._send_self(_FAIL, (b"", 0))

    def handle(self, endpoint: int, data: memoryview, port: int | None) -> str | None:
        """Handles one message. Returns the report of the endpoint's exception, if it raised one."""
        if self._failure:
            self._refuse(port)
            return self._failure
        try:
            if endpoint == _INIT:
                with script.loading:
                    part, (cls, *args), kwargs = message.decode(data)
                self._load_class(cls)
            else:
                part, args, kwargs = message.decode(data)
            if endpoint in self._takes_port:
                args = [self._open_port(port), *args]
                port = None
            if self._loop:
                return self._hand_to_loop(endpoint, (part, args, kwargs), port)
            running.set((self._instance, part))
            result = self._methods[endpoint](*args, **kwargs)
            if port:
                _answer(port, result)
            return None
        except BaseException as error:
            return self._raised(endpoint, error, port)

    def destroy(self) -> None:
        try:
            if self._loop:
                asyncio.run_coroutine_threadsafe(self._end_tasks(), self._loop).result()
            else:
                self._clean_up()
        except BaseException:
            traceback.print_exc()
        if self._loop:
            self._loop.call_soon_threadsafe(self._loop.stop)
        for key in self._unanswered.copy():
            self._refuse(self._close_port(key))
        self._object = None
        self._methods.clear()

    def _open_port(self, port: int | None) -> ports.Port[Any]:
        key = next(ports.keys)
        self._unanswered[key] = port
        ports.sinks[key] = functools.partial(self._answer_port, key)
        return ports.Port(services.own_proc, key)

    def _answer_port(self, key: int, data: bytes) -> None:
        if port := self._close_port(key):
            native.answer(port, data, len(data))

    def _close_port(self, key: int) -> int | None:
        ports.sinks.pop(key, None)
        return self._unanswered.pop(key, None)

    def _load_class(self, cls: type) -> None:
        self._class = cls
        if BUILT_IN + endpoints_of(cls) != self._names:
            raise TypeError(
                f"{cls.__name__} has other endpoints here; run the same code on all hosts, "
                "and give each class its own name"
            )
        methods = (getattr(cls, name, None) for name in (*self._names, "__cleanup__"))
        if any(map(inspect.iscoroutinefunction, methods)):
            self._methods[_SUPERVISE] = self._supervise_async
            self._loop = asyncio.new_event_loop()
            self._loop.set_task_factory(self._background.create_task)
            name = self._instance.name
            threading.Thread(target=_run_loop, args=(self._loop,), name=name, daemon=True).start()

    def _construct(self, /, *args: object, **kwargs: object) -> None:
        self._object = self._class(*args, **kwargs)
        for index in range(len(BUILT_IN), len(self._names)):
            # An instance attribute may have the name of an endpoint.
            self._methods[index] = getattr(self._class, self._names[index]).__get__(self._object)
            if vars(self._methods[index]).get("takes_response_port"):
                self._takes_port.add(index)

    def _verdict(self, failure: MeshFailure) -> Any:
        return hasattr(self._object, "__supervise__") and self._object.__supervise__(failure)

    def _supervise(self, failure: MeshFailure) -> None:
        if not self._verdict(failure):
            raise SupervisionError(f"unhandled: {failure}")

    async def _supervise_async(self, failure: MeshFailure) -> None:
        self._supervising = self._supervising or asyncio.Lock()
        async with self._supervising:
            if not await _awaited(self._verdict(failure)):
                raise SupervisionError(f"unhandled: {failure}")

    def _clean_up(self) -> Any:
        running.set((self._instance, b""))
        error = SupervisionError(self._failure) if self._failure else None
        return hasattr(self._object, "__cleanup__") and self._object.__cleanup__(error)

    def _hand_to_loop(self, endpoint: int, call: Any, port: int | None) -> str | None:
        if getattr(self._methods[endpoint], "is_concurrent_endpoint", False):
            self._start_task(self._run_async(endpoint, call, port, None))
            return None
        outcome: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._start_task(self._run_async(endpoint, call, port, outcome))
        return outcome.get()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        assert self._loop
        try:
            # Unlike create_task, this bypasses the factory that watches the user's tasks.
            self._loop.call_soon_threadsafe(asyncio.Task, coroutine)
        except RuntimeError:  # The actor has just ended.
            coroutine.close()

    async def _run_async(
        self,
        endpoint: int,
        call: Any,
        port: int | None,
        outcome: queue.SimpleQueue[str | None] | None,
    ) -> None:
        task, report = asyncio.current_task(), None
        assert task
        self._tasks.add(task)
        try:
            if self._failure:
                raise asyncio.CancelledError
            part, args, kwargs = call
            running.set((self._instance, part))
            result = await _awaited(self._methods[endpoint](*args, **kwargs))
            if port:
                _answer(port, result)
        except BaseException as error:
            if self._failure or self._is_stopping:
                self._refuse(port)
            else:
                report = self._raised(endpoint, error, port)
        self._tasks.remove(task)
        if outcome:
            outcome.put(report)
        elif report and self._failure:
            # The mailbox must move on to the message that ends the actor.
            for other in self._tasks:
                other.cancel()

    async def _end_tasks(self) -> None:
        self._is_stopping = True
        self._background.report_all()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await _awaited(self._clean_up())

    def _refuse(self, port: int | None) -> None:
        if port:
            why = self._failure or "it was stopped"
            _answer(port, Raised(None, "", f"actor '{self._instance.name}' has ended: {why}"))

    def _raised(self, endpoint: int, error: BaseException, port: int | None) -> str:
        where = f"{self.name}.{self._names[endpoint]} (rank {self._instance.rank.rank})"
        raised = Raised.of(error, where)
        # Other exceptions, such as SystemExit, end the actor even if a caller waits for the reply.
        if port and isinstance(error, (Exception, asyncio.CancelledError)):
            _answer(port, raised)
            return raised.report
        if not self._failure:
            self._failure = raised.report
            # The owner gets no report while it stops this actor or ends, so the failure is printed.
            services.warn(Unanswered(raised.report.partition("\n")[0]))
            # The runtime ends the actor by itself only if a broadcast fails within `handle`.
            is_concurrent = getattr(self._methods.get(endpoint), "is_concurrent_endpoint", False)
            if (
                port
                or endpoint in self._takes_port
                or is_concurrent
                or (self._loop and endpoint == _SUPERVISE)
            ):
                self._send_self(_FAIL, (b"", 0))
        self._refuse(port)
        return raised.report

    def _send_self(self, endpoint: int, call: Message) -> None:
        native.cast(native.target([services.own_proc], self._instance.number, endpoint), *call)


class _BackgroundTasks:
    """Prints the exception of a task that nobody awaits.

    asyncio prints such an exception only when the task is garbage collected. That never happens
    if the actor holds on to the task, as in `self.task = asyncio.create_task(…)`.
    """

    # Whoever waits for a failed task needs a few turns of the loop to take its exception.
    _GRACE_SECONDS = 0.1

    def __init__(self, actor: str) -> None:
        self._actor = actor
        self._failed: set[asyncio.Task[Any]] = set()

    def create_task(self, loop: Any, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, **options)
        task.add_done_callback(self._ended)
        return task

    def report_all(self) -> None:
        for task in self._failed.copy():
            self._report(task)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        if _has_unseen_exception(task):
            self._failed.add(task)
            task.get_loop().call_later(self._GRACE_SECONDS, self._report, task)

    def _report(self, task: asyncio.Task[Any]) -> None:
        self._failed.discard(task)
        if _has_unseen_exception(task) and (error := task.exception()):
            lines = traceback.format_exception(type(error), error, error.__traceback__)
            text = (
                f"a background task of {self._actor} has failed, and has not been awaited yet:\n"
                + "".join(lines).rstrip()
            )
            services.warn(Unanswered(text))


def _has_unseen_exception(task: asyncio.Task[Any]) -> bool:
    """Reads a private flag of asyncio, since `task.exception()` would mark the error as seen."""
    return bool(getattr(task, "_log_traceback", False))


def _answer(port: int, result: object) -> None:
    native.answer(port, *message.encode(result))


async def _awaited(result: Any) -> Any:
    return await result if inspect.iscoroutine(result) else result


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    with contextlib.closing(loop):
        try:
            loop.run_forever()
        except BaseException:
            # A background task has called sys.exit(). Without a loop, the actor would hang.
            traceback.print_exc()
            os._exit(1)


def handle(actor: int, endpoint: int, address: int, size: int, port: int | None) -> None:
    """Receives a message from the C++ runtime. The message's memory is valid during this call."""
    if endpoint == _INIT:
        # This keeps one Python thread state for the actor's life. Otherwise ctypes would make a
        # state for each message, which is slow and loses thread-local data.
        ctypes.pythonapi.PyGILState_Ensure()
        _thread.is_pinned = True
    if report := hosted[actor].handle(endpoint, MEMORY[address : address + size], port):
        native.fail(report.encode(errors="replace"))


def destroy(actor: int) -> None:
    hosted[actor].destroy()
    del hosted[actor]
    if hasattr(_thread, "is_pinned"):
        ctypes.pythonapi.PyGILState_Release(_GIL_STATE_LOCKED)
