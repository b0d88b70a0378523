"""Bounds the CPU time and memory of a chat template, which may be a stranger's program."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
from collections.abc import Iterator
from typing import NoReturn

from teson.common.problems import InputError

# Each limit is a constant plus an allowance for the size of the input.
SECONDS, SECONDS_PER_CHARACTER, SECONDS_PER_MESSAGE_PAIR = 2.0, 1e-5, 3e-5
BYTES, BYTES_PER_CHARACTER = 256 << 20, 64
OUTPUT, OUTPUT_PER_CHARACTER = 1 << 20, 16


class _OutOfTimeError(BaseException):
    """Not an Exception, since Jinja ignores those while it folds constants."""


def _interrupt(*_: object) -> NoReturn:
    raise _OutOfTimeError


def _exceeded(limit: str) -> InputError:
    return InputError(
        f"the chat template exceeds its limit of {limit}; fix it, or name another one "
        "(data.chat_template)"
    )


def _address_space() -> int:
    # A file object would take longer to open than most conversations take to render.
    file = os.open("/proc/self/statm", os.O_RDONLY)
    try:
        return int(os.read(file, 64).split()[0]) * resource.getpagesize()
    finally:
        os.close(file)


@contextlib.contextmanager
def limited(characters: int, messages: int = 0) -> Iterator[None]:
    """For the main thread. Some templates scan all messages for each message."""
    seconds = SECONDS + SECONDS_PER_CHARACTER * characters + SECONDS_PER_MESSAGE_PAIR * messages**2
    room = BYTES + BYTES_PER_CHARACTER * characters
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    cap = _address_space() + room
    is_ours = soft == resource.RLIM_INFINITY or cap < soft
    signal.signal(signal.SIGVTALRM, _interrupt)
    try:
        resource.setrlimit(resource.RLIMIT_AS, (cap if is_ours else soft, hard))
        # A loop inside one call of C runs no handler. SIGPROF kills, and the parent says why.
        signal.setitimer(signal.ITIMER_PROF, 2 * seconds)
        signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except _OutOfTimeError:
        raise _exceeded(f"{seconds:.0f} s of CPU time") from None
    except MemoryError:
        raise _exceeded(f"{room >> 20} MiB" if is_ours else "memory (ulimit -v)") from None
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def check_output(text: str, characters: int) -> None:
    limit = OUTPUT + OUTPUT_PER_CHARACTER * characters
    if len(text) > limit:
        raise _exceeded(f"{limit} characters of output")
