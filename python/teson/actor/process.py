"""Starts and shuts down the runtime, in the main process and in procs.

The main process starts the runtime when the program first asks for a mesh, as with `this_host()`,
and shuts the runtime down at exit. A proc runs `serve` as its main function.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import itertools
import os
import pathlib
import pickle
import secrets
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, cast

from teson.notices import Unanswered

from . import hosting, message, native, services, startup
from .actor import Actor, ActorInstance, Context, running
from .actor_mesh import agents, controller
from .agent import FOREVER_SECONDS, Agent
from .controller import Controller
from .errors import MeshFailure, unhandled_fault_hook
from .future import Future, in_thread
from .message import script
from .proc_mesh import POLL_SECONDS, A, HostMesh, ProcMesh, result_of
from .shape import Extent, Point, Region

# The time that actors get for their last messages, when the program ends normally or fails.
_EXIT_SECONDS, _ABORT_SECONDS = 5.0, 0.5
# An actor that takes longer than this to stop gets a warning, since its work is about to be lost.
_QUIET_SECONDS = 4.0

_starting, _ending = threading.Lock(), threading.RLock()
_is_started = _is_ending = False
_named: dict[str, Actor] = {}
_naming = threading.Lock()
on_unhandled_fault: Callable[[MeshFailure], None] = unhandled_fault_hook


class Main(Actor):
    """Stands for the main program as the owner of its meshes, and so gets their failures."""

    def __supervise__(self, failure: MeshFailure) -> bool:
        try:
            if not _is_ending:
                on_unhandled_fault(failure)
        except BaseException as error:
            _abort(failure, error)
        return True


def this_proc() -> ProcMesh:
    _start()
    return ProcMesh(Region(), (services.own_proc,))


def this_host() -> HostMesh:
    _start()
    return HostMesh(Region(), services.own_proc)


def cluster_hosts(timeout: float | None = None) -> HostMesh:
    """Waits for the hosts of `teson run` or of the SLURM job, and returns their mesh.

    The mesh has one dimension, "hosts". Without a cluster, it has only this host.
    """
    began = time.monotonic()
    _start()
    while (hosts := result_of(controller().joined_hosts.call_one())) is None:
        if timeout is not None and time.monotonic() - began >= timeout:
            raise TimeoutError(f"not all hosts have joined within {timeout:g} s; see `teson logs`")
        time.sleep(POLL_SECONDS)
    return cast(HostMesh, hosts)


def get_or_spawn_controller(name: str, cls: type[A], /, *args: Any, **kwargs: Any) -> Future[A]:
    """Returns the one actor of this name. The first call spawns it in the main process."""
    _start()
    return agents([services.MAIN_PROC]).run.call_one(_named_actor, name, cls, args, kwargs)


def _named_actor(name: str, cls: type[Actor], args: Any, kwargs: Any) -> Actor:
    with _naming:
        if name not in _named:
            _named[name] = this_proc().spawn(name, cls, *args, **kwargs)
        return _named[name]


def own_address() -> tuple[socket.AddressFamily, str]:
    """Returns this host's address on the route to the main program."""
    main = result_of(controller().address.call_one())
    family, kind, _, _, address = socket.getaddrinfo(main, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)  # This sends nothing.
        return family, route.getsockname()[0]


def shutdown_context() -> Future[None]:
    """Stops all actors and procs and releases the hosts, as the end of the program does."""
    if services.own_proc != services.MAIN_PROC:
        raise RuntimeError("only the main program can call shutdown_context(); stop() a mesh")
    return in_thread(_shut_down, _EXIT_SECONDS)


def is_running() -> bool:
    """Returns whether the runtime has started, and has not been shut down."""
    return _is_started and not _is_ending


def context() -> Context:
    """Returns the running actor. The main program counts as an actor without dimensions."""
    try:
        instance, part = running.get()
    except LookupError:
        if services.own_proc != services.MAIN_PROC:
            raise RuntimeError("no actor runs on this thread; ask in an endpoint") from None
        instance, part = ActorInstance("root", services.MAIN, Point(0, Extent()), this_proc()), b""
    if not part:
        return Context(instance, instance.rank)
    region = Region(*pickle.loads(part))
    return Context(
        instance, Point(region.ranks().index(instance.rank.rank), Extent(region.sizes()))
    )


def current_rank() -> Point:
    """Returns the actor's position in the mesh, or slice, that the message was sent to."""
    return context().message_rank if _is_started else Point(0, Extent())


def current_size() -> dict[str, int]:
    return dict(current_rank().extent)


def current_actor_name() -> str:
    instance = context().actor_instance
    return f"{instance.name}{instance.rank}"


def _start() -> None:
    """Starts the runtime of the main process, once. In a proc, `serve` has started the runtime."""
    services.check_process()
    script.check_main_guard()
    with _starting:
        if not _is_started:
            message.dumps(())  # Without cloudpickle, this fails before anything has started.
            script.capture()
            services.program_id = secrets.randbits(63)
            path = script.main_path()
            options = services.run_options()
            if options.get("container"):
                startup.hide_installation()
            native.init(hosting.handle, hosting.destroy, _failed)
            _take_folder(
                path if os.path.isfile(path) else "python",
                (native.control("default_options") | options)["heartbeat"],
            )
            _join()
            _host(Controller, services.CONTROLLER, options)
            _host(Main, services.MAIN)
            atexit.register(_exit)


def serve() -> None:
    """Runs a proc: connects to the main process, and serves until that process stops the proc."""
    # A crash is reported with the proc's last lines, so a C stack would hide the Python one.
    options = {"c_stack": False} if sys.version_info >= (3, 14) else {}
    faulthandler.enable(all_threads=False, **options)
    startup.adopt_program()
    native.init(hosting.handle, hosting.destroy, _failed)
    services.own_proc = native.control("attach", secret=os.environ.pop("TESON_ACTOR_SECRET", ""))
    # TESON_PROC may hold the job's secret. The runtime has unset it, but os.environ has a copy.
    os.environ.pop("TESON_PROC", None)
    _join()
    native.control("serve")
    _stop_own_actors(FOREVER_SECONDS)
    _flush()
    os._exit(0)


def _join() -> None:
    global _is_started
    _is_started = True
    os.register_at_fork(after_in_child=_forked)
    _host(Agent, services.AGENT)


def _take_folder(path: str, heartbeat: float) -> None:
    """Starts the C++ runtime in the first run folder that no other program is using."""
    chosen = os.environ.get("TESON_ACTOR_DIR")
    secret = os.environ.get("TESON_JOB_SECRET") or secrets.token_hex(32)
    remedy = "set TESON_ACTOR_DIR to a new, writable folder"
    for number in itertools.count(1):
        name = pathlib.Path(path).stem + (f"-{number}" if number > 1 else "")
        folder = os.path.abspath(chosen or f"runs/{name}.actors")
        try:
            if native.control(
                "start_owner", folder=folder, script=path, secret=secret, heartbeat=heartbeat
            ):
                return
        except RuntimeError as error:
            raise RuntimeError(f"the run folder: {error}; {remedy}") from None
        if chosen:
            raise RuntimeError(f"another program is using '{folder}'; {remedy}")


def _host(cls: type, actor: int, *args: object) -> None:
    """Starts a built-in actor in this process, under its fixed number."""
    proc = ProcMesh(Region(), (services.own_proc,))
    instance = ActorInstance(f"teson.{cls.__name__.lower()}", actor, Point(0, {}), proc)
    hosted = hosting.HostedActor(instance, cls.__name__, services.ENDPOINTS[actor])
    hosted.start(message.dumps((b"", (cls, *args), {})))


def _failed(proc: int, actor: int, report: bytes) -> None:
    """Receives the death of an actor or a proc from the C++ runtime."""
    if not _is_ending:
        controller().failed.broadcast((proc, actor), report.decode(errors="replace"))


def _forked() -> None:
    services.refusal = "actors cannot be used after os.fork(); use spawn_procs instead"
    atexit.unregister(_exit)


def _stop_own_actors(seconds: float) -> None:
    began = time.monotonic()

    def stop(actor: int, within: float) -> object:
        left = max(0, began + within - time.monotonic())
        return native.control("stop_actor", actor=actor, seconds=left)

    # The newest actor stops first, since its last messages may call older actors.
    for actor, hosted in sorted(hosting.hosted.copy().items(), reverse=True):
        if actor < services.FIRST_USER_ACTOR or stop(actor, min(seconds, _QUIET_SECONDS)):
            continue
        if time.monotonic() - began >= _QUIET_SECONDS:
            services.warn(
                Unanswered(
                    f"'{hosted.name}' is about to be killed; wait for its calls before a stop"
                )
            )
            stop(actor, seconds)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _shut_down(seconds: float) -> None:
    global _is_ending
    with _ending:
        if _is_ending or not _is_started:
            return
        _is_ending = True
        _flush()
        _stop_own_actors(seconds)
        native.control("close_owner", seconds=seconds)


def _exit() -> None:
    _shut_down(_ABORT_SECONDS if hasattr(sys, "last_value") else _EXIT_SECONDS)


def _abort(failure: MeshFailure, error: BaseException) -> None:
    with _ending:
        try:
            if not isinstance(error, SystemExit):
                traceback.print_exception(type(error), error, error.__traceback__)
            _shut_down(_ABORT_SECONDS)
            print(
                f"teson: {failure}\nteson: the program ends, since neither __supervise__ nor "
                "teson.actor.unhandled_fault_hook handled this",
                file=sys.stderr,
                flush=True,
            )
        finally:
            os._exit(1)
