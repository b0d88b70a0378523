"""The exceptions that callers get, and the failure reports that supervisors get."""

from __future__ import annotations

import builtins
import contextlib
import dataclasses
import os
import traceback

from . import message, services


class ActorError(Exception):
    """An endpoint raised an exception. The message has its traceback, and the actor lives on.

    `exception` is a copy of the original exception. If the original cannot be pickled, the copy
    has the same text, and the original's nearest built-in base class.
    """

    exception: BaseException


class SupervisionError(RuntimeError):
    """The actor is dead, stopped or unreachable. The endpoint may or may not have run."""


class Relayed(Exception):
    """An endpoint raises this to pass on an exception of another process, with its traceback."""

    def __init__(self, original: Exception, trace: str = "") -> None:
        self.original = original.with_traceback(None)
        self.trace = trace


@dataclasses.dataclass(frozen=True)
class MeshFailure:
    """One rank of a mesh has failed. `mesh` equals what `spawn` or `spawn_procs` returned."""

    mesh: object
    mesh_name: str
    rank: int
    cause: str

    def report(self) -> str:
        return f"rank {self.rank} of '{self.mesh_name}' failed: {self.cause}"

    __str__ = report


def unhandled_fault_hook(failure: MeshFailure) -> None:
    """Gets each failure that reaches the main program. If the hook raises, the program ends.

    Assign another function to `teson.actor.unhandled_fault_hook` to keep the program alive.
    """
    raise SystemExit(1)


# The exception classes that every process has, by name.
_KNOWN = {
    cls.__name__: cls
    for cls in (SupervisionError, *vars(builtins).values())
    if isinstance(cls, type) and issubclass(cls, BaseException)
}


_NO_DEBUGGER = (
    "breakpoint() and pdb do not work in a proc, whose standard input is empty. To debug this "
    "actor, spawn it in the main process, with this_proc().spawn(…)"
)


def _is_debuggers_exit(error: BaseException) -> bool:
    """pdb raises BdbQuit at the end of its input. Its newer versions call sys.exit instead."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and frames[-1].f_globals.get("__name__") in ("bdb", "pdb")


@dataclasses.dataclass(frozen=True)
class Raised:
    """An exception on its way to the caller, in place of a result."""

    builtin: str | None  # the name of its nearest built-in class; None if the actor has ended
    text: str
    report: str  # where the exception was raised, with the traceback
    original: bytes = b""  # the pickled exception, if it can be pickled
    is_wrapped: bool = True  # whether the caller gets an ActorError around the exception

    @staticmethod
    def of(error: BaseException, where: str) -> Raised:
        if isinstance(error, Relayed):
            raised = Raised.of(error.original, where)
            return dataclasses.replace(raised, report=f"{raised.report}\n{error.trace}".rstrip())
        frames = error.__traceback__
        own = os.path.dirname(__file__)
        while frames and os.path.dirname(frames.tb_frame.f_code.co_filename) == own:
            frames = frames.tb_next
        trace = traceback.TracebackException(type(error), error, frames)
        report = f"{where} raised {type(error).__name__}: {trace}"
        if frames:
            report += "\n" + "".join(trace.format()).rstrip()
        if _is_debuggers_exit(error) and services.own_proc != services.MAIN_PROC:
            report += f"\n{_NO_DEBUGGER}"
        builtin = next(cls for cls in type(error).__mro__ if _KNOWN.get(cls.__name__) is cls)
        original = b""
        with contextlib.suppress(TypeError):
            original = message.dumps(error)
        return Raised(builtin.__name__, str(trace), report, original)

    def error(self) -> BaseException:
        if self.builtin is None:
            return SupervisionError(self.report)
        error = ActorError(self.report)
        error.exception = Exception(self.text)
        with contextlib.suppress(TypeError):  # UnicodeDecodeError and others take more arguments.
            error.exception = _KNOWN.get(self.builtin, Exception)(self.text)
        with contextlib.suppress(Exception):
            error.exception = message.decode(self.original)
        return error if self.is_wrapped else error.exception
