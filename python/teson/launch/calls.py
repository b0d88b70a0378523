"""What the rounds of a job do differently within a call of a replicated actor (teson.replicated).

In a script, an item's exception ends its worker. In a call, all workers raise that exception. And
a call may be replayed from the journal, so results that cannot be computed again are recorded.
"""

from __future__ import annotations

import contextlib
import dataclasses
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, NoReturn

from teson.common.encoding import codec, names

from . import Refusal


class RemoteTraceback(Exception):
    """Shows where an exception was first raised, as the cause of its copy."""


@names.stored_as("teson:Failure")
class Failure(NamedTuple):
    """An exception as data."""

    classes: list[str]  # the exception's class and its bases
    arguments: tuple[Any, ...]
    attributes: dict[str, Any]
    trace: str

    @staticmethod
    def of(error: Exception) -> Failure:
        classes = []
        for cls in type(error).__mro__:
            with contextlib.suppress(TypeError):  # It is defined within a function.
                classes.append(names.name_of(cls))
        arguments, attributes = error.args, vars(error)
        if isinstance(error, OSError) and error.filename:
            arguments = error.errno, error.strerror, error.filename
        try:
            codec.encode((arguments, attributes))
        except TypeError:
            arguments, attributes = (str(error),), {}
        frames = error.__traceback__
        while frames and str(frames.tb_frame.f_globals.get("__package__")).startswith("teson."):
            frames = frames.tb_next
        trace = "".join(traceback.format_exception(type(error), error, frames))
        return Failure(classes, arguments, attributes, trace.rstrip())

    def error(self) -> Exception:
        """Returns a copy, of the nearest class that this process has. No user's code runs."""
        error = Exception(*self.arguments)
        for name in self.classes:
            with contextlib.suppress(ImportError, TypeError):
                cls = names.find_class(name)
                if issubclass(cls, Exception):
                    is_built_in = cls.__module__ == "builtins"
                    error = cls(*self.arguments) if is_built_in else Exception.__new__(cls)
                    error.args = error.args or self.arguments
                    break
        vars(error).update(self.attributes)
        error.__cause__ = RemoteTraceback(f"in a worker:\n{self.trace}")
        return error


@names.stored_as("teson:Outcome")
@dataclasses.dataclass
class Outcome:
    """What the journal keeps of a call that has run (docs/formats/journal.md)."""

    # The next two tables go by the number of a round within the call.
    values: dict[int, bytes] = dataclasses.field(default_factory=dict)  # of `job.once`
    failures: dict[int, Failure] = dataclasses.field(default_factory=dict)
    gradients: list[int] = dataclasses.field(default_factory=list)  # a digest for each step
    arithmetic: str = ""  # the platform on which these were computed
    has_raised: bool = False


def may_be_transient(error: BaseException) -> bool:
    """Whether the same code may well succeed at another time, or on another worker."""
    return isinstance(error, (OSError, MemoryError)) or type(error).__name__ == "OutOfMemoryError"


class Call:
    """One running call. `earlier` is its outcome, if the call is being replayed."""

    def __init__(self, earlier: Outcome | None, is_read_only: bool) -> None:
        self.outcome = Outcome()
        self.is_in_audit = False
        self.before_step: Callable[[], None] = lambda: None
        self.around_round: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
        self._earlier = earlier or Outcome()
        self._is_read_only = is_read_only
        self._round = -1

    def is_answer(self, error: BaseException) -> bool:
        """Whether the caller is to get this error. Otherwise the error ends this worker."""
        is_device_fault = any(cls.__name__ == "AcceleratorError" for cls in type(error).__mro__)
        if not isinstance(error, Exception) or isinstance(error, Refusal) or is_device_fault:
            return False
        # An audit would take a transient fault of this worker for a wrong gradient.
        return not (self.is_in_audit and may_be_transient(error))

    def begin_round(self, is_step: bool) -> None:
        self._round += 1
        if is_step and self._is_read_only:
            raise RuntimeError("job.accumulate() cannot be called in a read-only endpoint")
        if is_step:
            self.before_step()

    @property
    def has_round_failed_before(self) -> bool:
        return self._round in self._earlier.failures

    @property
    def earlier_value(self) -> bytes | None:
        """The serialized result that the running `job.once` had before."""
        return self._earlier.values.get(self._round)

    def end_round(self, value_of_once: bytes | None) -> None:
        self.is_in_audit = False
        if value_of_once and not self._is_read_only:
            self.outcome.values[self._round] = value_of_once

    def repeat_failure(self) -> None:
        """Raises the exception that the latest round raised before, whatever it would do now."""
        if failure := self._earlier.failures.get(self._round):
            self.fail_round(failure)

    def fail_round(self, failure: Failure) -> NoReturn:
        """Raises the exception of one of the latest round's items."""
        self.outcome.failures[self._round] = failure
        raise failure.error()
