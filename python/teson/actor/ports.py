"""Ports: addresses to which any process can send values. channels.py has the receiving end."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Generic, TypeVar

from teson.notices import AsUnderTorchrun

from . import message, services
from .actor_mesh import agents
from .errors import Raised

R = TypeVar("R")

# For each open port of this process, the function that takes its values. No sink may block.
sinks: dict[int, Callable[[bytes], None]] = {}
keys = itertools.count()


@dataclasses.dataclass(frozen=True)
class Port(Generic[R]):
    """The sending end of a channel, or the reply to a call. A port can be sent to any actor."""

    _proc: int
    _key: int
    _program: int = services.program_field()

    def send(self, obj: R) -> None:
        """Copies the value, and does not wait. Values from one thread arrive in order."""
        self._post(obj)

    def exception(self, obj: Exception) -> None:
        """Makes the receiver raise this exception."""
        self._post(dataclasses.replace(Raised.of(obj, "the sender"), is_wrapped=False))

    def _post(self, value: object) -> None:
        services.check_program(self._program, "this Port")
        data = message.dumps(value)
        if self._proc == services.own_proc:
            _deliver(self._key, data)
        else:
            agents([self._proc]).apply.broadcast(_deliver, self._key, data)


def _deliver(key: int, data: bytes) -> None:
    if sink := sinks.get(key):
        sink(data)
    else:
        text = "a value was dropped: its port has been answered, or has lost its receiver"
        services.warn(AsUnderTorchrun(text))
