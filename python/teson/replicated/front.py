"""The ordinary actor that stands for a replicated actor in its program."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
import os
import pickle
import shutil
import tempfile
from pathlib import Path
from typing import Any

from teson.actor import (
    Actor,
    concurrent_endpoint,
    context,
    message,
    process,
    services,
    startup,
    this_host,
)
from teson.actor.actor import endpoints_of
from teson.actor.errors import Relayed
from teson.actor.future import in_thread
from teson.actor.message import script
from teson.common.encoding import codec
from teson.launch.serving import Failure
from teson.notices import NotChecked, Unanswered

from . import named_checkpoints
from .host_agent import secret_of
from .job_client import JobClient, checkpoints_in
from .journal import DamagedJournal, Journal
from .link import PULLS, Greeting, Link, Listener, Request
from .metrics import MetricsLog
from .placement import Plan, place
from .pruning import Pruner
from .sequencer import INTERRUPTIONS_MAX, Sequencer
from .settings import Settings
from .training_job import TrainingJob
from .weights.protocol import ENDPOINT, Status, Taste, taste_of, with_pulled
from .weights.relay import PullRelay

# When the program ends, the job gets this long to save. Then it finishes without the program.
_EXIT_SECONDS = 3.0
# A pull waits so long for earlier calls. Then it gets the version that was published before them.
_PULL_SECONDS = 0.05


def spawn(settings: Settings, cls: type, args: tuple[object, ...], kwargs: dict[str, Any]) -> Any:
    """Implements `HostMesh.spawn_replicated`."""
    forwards = {
        ENDPOINT: concurrent_endpoint(_pull),
        named_checkpoints.ENDPOINT: concurrent_endpoint(_save_checkpoint),
    }
    for name in endpoints_of(cls):
        method = getattr(cls, name)
        if inspect.iscoroutinefunction(method) or method.takes_response_port:
            raise TypeError(
                f"{cls.__name__}.{name} is async or takes a response port, but all workers of a "
                "replicated actor run each call to its end, in order; make it a plain method"
            )
        forwards[name] = _forward(name, method.is_read_only)
    if settings.is_debugged:
        settings = _for_debugging(settings)
    constructor = message.dumps((cls, args, kwargs), f"{cls.__name__} with its arguments")
    front = type(cls.__name__, (Front,), forwards)
    return process.this_proc().spawn(settings.name, front, settings, place(settings), constructor)


def _for_debugging(settings: Settings) -> Settings:
    """Returns those of a temporary branch on this host, from where the actor would resume."""
    found = checkpoints_in(settings.checkpoints)
    return dataclasses.replace(
        settings,
        hosts=this_host(),
        run_dir=tempfile.mkdtemp(prefix="teson-debug-"),
        replicas=1,
        shards=1,
        gpus=settings.gpus and settings.gpus[:1],
        start_from=str(found[-1].path.absolute()) if found else settings.start_from,
    )


def _forward(name: str, is_read: bool) -> Any:
    async def forward(self: Front, /, *args: object, **kwargs: object) -> object:
        return await self._teson_call(name, args, kwargs, is_read)

    return concurrent_endpoint(forward)


async def _pull(self: Front, name: str, requests: list[Any]) -> object:
    server = self._teson_server
    sequencer = server.sequencer
    is_known = all(taste_of(name, each) in server.pulled for each in requests)
    must_wait = False
    while sequencer.is_busy and not must_wait:
        await in_thread(sequencer.wait_while_busy, _PULL_SECONDS)
        if sequencer.is_busy:
            is_sent = await in_thread(server.pulls.ask, name, requests, sequencer.answered_call)
            if is_sent:
                return Status.SENT
            # The next leader publishes a known form unasked, perhaps long before the queue ends.
            must_wait = is_sent is not None or not is_known
    status = await self._teson_call(ENDPOINT, (name, requests, must_wait), {}, is_read=True)
    server.pulled = with_pulled(server.pulled, name, requests, must_wait)
    return status


async def _save_checkpoint(self: Front, name: str) -> str:
    server = self._teson_server
    number = server.sequencer.hold()  # before the front takes the caller's next call
    return await in_thread(server.save_checkpoint, name, number)


class Front(Actor):
    """Each subclass has the endpoints of one user's class, so members here have reserved names."""

    def __init__(self, settings: Settings, plan: Plan, constructor: bytes) -> None:
        self._teson_placement = plan.placement
        try:
            self._teson_server = _Server(settings, plan, constructor)
        except BaseException:
            plan.placement.stop()
            raise

    async def _teson_call(
        self, name: str, args: tuple[object, ...], kwargs: dict[str, object], is_read: bool
    ) -> object:
        failure: Failure | None
        try:
            answer = self._teson_server.sequencer.submit(_encode_call(name, args, kwargs), is_read)
            failure, value = codec.decode(memoryview(await asyncio.wrap_future(answer)))
        except Exception as error:
            raise Relayed(error) from None
        if failure:
            raise Relayed(failure.error(), failure.trace)
        return value

    async def __cleanup__(self, error: Exception | None) -> None:
        self._teson_server.close(has_failed=error is not None)
        if process.is_running():
            await self._teson_placement.stop()


def _encode_call(name: str, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
    try:
        return codec.encode((name, args, kwargs))
    except TypeError as error:
        # The error's place begins with the index of `args` or `kwargs`.
        place = str(error).partition("the result")[2].removeprefix("[1]").removeprefix("[2]")
        raise TypeError(f"a replicated actor stores its calls, but not arguments{place}") from None


class _Server:
    """Owns the journal, the job, and the workers' links."""

    def __init__(self, settings: Settings, plan: Plan, constructor: bytes) -> None:
        self._constructor = constructor
        self._run_dir = settings.run_dir
        self._is_debugged = settings.is_debugged
        self._in_container = plan.in_container
        Path(settings.run_dir).mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            self._journal = Journal(Path(settings.run_dir, "journal"), settings.journal_bytes_max)
        except BlockingIOError:
            raise RuntimeError(
                f"another replicated actor is using '{settings.run_dir}'; stop that actor, or give "
                "another run_dir"
            ) from None
        client = self._client = JobClient(settings)
        self._job = TrainingJob(settings, plan, client)
        self._pruner = Pruner(self._journal, client)
        self._instance = context().actor_instance
        try:
            _examine(self._journal)
            if not self._journal.has_begun:
                plan.options.extend(named_checkpoints.start_options(settings))
            metrics = MetricsLog(Path(settings.run_dir, "logged"))
            self.sequencer = Sequencer(self._journal, self._pruner, metrics, self._instance.abort)
        except BaseException:
            self._journal.close()
            raise
        self.pulls = PullRelay()
        self.pulled: list[Taste] = []
        self._listener = Listener(secret_of("link", settings.run_dir), self._serve)
        self._job.start(self._listener.port, self._on_end_of_job)
        # A task would be cancelled by a stop, which may be waiting for a job that has no hosts.
        in_thread(lambda: self.sequencer.fail(plan.placement.failure.call_one().get()))

    def _serve(self, link: Link) -> None:
        try:
            history = self.sequencer.history()
        except DamagedJournal as error:
            self.sequencer.fail(str(error))
            return
        environment = startup.environment(self._in_container)
        greeting = Greeting(environment, script.program, self._constructor, *history, self.pulled)
        link.send_bytes(pickle.dumps(greeting))
        while (received := link.recv_bytes()) != PULLS:
            request = Request(*codec.decode(memoryview(received)))
            link.send(self.sequencer.exchange(request, link.recv_bytes()).pieces())
        self.pulls.hold(link)

    def save_checkpoint(self, name: str, number: int | None) -> str:
        if self._is_debugged:
            raise RuntimeError("under --debug, the actor saves nothing; skip save_checkpoint")
        earlier = len(self._client.failed_checkpoints())

        def check() -> None:
            if causes := self._client.failed_checkpoints()[earlier:]:
                raise OSError(f"the checkpoint '{name}' was not written: {causes[-1]}")

        with self.sequencer.checkpoint(number, check) as checkpoint:
            return str(named_checkpoints.keep(checkpoint, self._run_dir, name))

    def _on_end_of_job(self, error: str | None) -> bool:
        """Returns whether the job is to start again."""
        sequencer = self.sequencer
        if sequencer.on_job_failure(error) if error else sequencer.on_job_interruption():
            return True
        sequencer.fail(error or f"signals have ended its job {INTERRUPTIONS_MAX} times in a row")
        return False

    def close(self, has_failed: bool) -> None:
        """Lets the workers finish the accepted calls and save, unless the program is ending.

        The sequencer must end before the job does, or it would start the job again. The journal's
        lock is released last, so the next program cannot meet this one's links."""
        if process.is_running() and not has_failed:
            if failure := self.sequencer.wait_until_idle():  # The owner gets no report by now.
                services.warn(
                    Unanswered(f"'{self._instance.name}' stops with unanswered calls: {failure}")
                )
        self.sequencer.end("the actor was stopped")
        self._job.stop(None if process.is_running() else _EXIT_SECONDS)
        self._listener.close()
        self.pulls.hold(None)
        with contextlib.suppress(OSError):
            self._pruner.shrink_after_stop()
        self._journal.close()
        if self._is_debugged:
            shutil.rmtree(self._run_dir, ignore_errors=True)


def _examine(journal: Journal) -> None:
    if journal.torn_bytes:
        text = (
            f"a crash has left the last {journal.torn_bytes:,} bytes of '{journal.folder}' "
            "unfinished. They are dropped, and belong to no answered call"
        )
        services.warn(Unanswered(text))
    device = journal.folder.stat().st_dev
    with contextlib.suppress(OSError):
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        own = (each for each in mounts if f" {os.major(device)}:{os.minor(device)} " in each)
        if any(each.partition(" - ")[2].startswith("fuse.") for each in own):
            text = (
                f"'{journal.folder}' is on a FUSE file system. If that mounts a bucket, each call "
                "uploads a file of the journal, and may not be durable; use a disk or NFS"
            )
            services.warn(NotChecked(text))
