"""What the journal keeps of a call that has run (docs/formats/journal.md)."""

from __future__ import annotations

from typing import NamedTuple

from teson.common.encoding import codec
from teson.launch.serving import Outcome, Refusal

Logged = tuple[int, dict[str, float]]  # a step, and the numbers that a call has logged for it
_DICT = codec.encode({})[:1]


class Receipt(NamedTuple):
    outcome: Outcome
    answer: tuple[int, int] | None  # the digests of the answer: without floats, and of the floats
    arguments: tuple[int, int] | None  # the same for the constructor's arguments
    metrics: list[Logged]

    def encode(self) -> bytes:
        # The front reads the metrics without the classes that the outcome may need.
        return codec.encode(self._asdict() | {"outcome": codec.encode(self.outcome)})


def decode(data: bytes | memoryview) -> Receipt | None:
    """Returns None for a call that is new, or is only known to have run."""
    found = codec.decode(memoryview(data)) if data else None
    if found is None:
        return None
    if isinstance(found, Outcome):  # Release 0.6 kept no more.
        return Receipt(found, None, None, [])
    if not isinstance(found, dict) or list(found) != list(Receipt._fields):
        raise Refusal("the journal has a record of an unknown form; use the release that wrote it")
    return Receipt(**found | {"outcome": codec.decode(memoryview(found["outcome"]))})


def encode_metrics(logged: list[Logged]) -> bytes:
    """Returns what `metrics_in` reads."""
    return codec.encode({"metrics": logged}) if logged else b""


def metrics_in(data: bytes) -> list[Logged]:
    return codec.decode(memoryview(data))["metrics"] if data.startswith(_DICT) else []
