"""What a generator and a learner tell each other. The main program imports this, without torch.

On a connection, the learner sends an `Offer`, then a `Header` for each tensor, and then None. A
tensor's bytes follow its header, unless they are broadcast.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

# Every replicated actor has this read-only endpoint.
ENDPOINT = "_send_weights"
TASTES_MAX = 4  # Each takes a copy of a module in the learner's host memory.


class Held(NamedTuple):
    """One tensor that a generator has."""

    dtype: str
    shape: tuple[int, ...]
    checksum: int


class Form(NamedTuple):
    """Which tensors a generator wants, under which names, and what it takes for granted."""

    skips_frozen: bool = False
    dtype: str | None = None
    checkpoint_names: bool = False
    lora: str | None = None
    # The rest describes the generator's module. A learner that differs in these refuses the pull.
    ties: tuple[tuple[str, str], ...] = ()  # pairs of names that have the same memory
    adapters: tuple[tuple[str, str], ...] = ()  # what each layer of PEFT applies, by its path

    @property
    def renames(self) -> bool:
        return self.checkpoint_names or self.lora is not None


class Request(NamedTuple):
    host: str
    port: int
    secret: str  # of this one connection
    is_encrypted: bool
    patience: float  # for how many seconds either side may be silent
    held: dict[str, Held]  # by name
    form: Form
    gpu: str | None  # identifies the GPU among all hosts, if the generator can join a broadcast
    communicator: bytes | None  # the id of the one that the generator has from its last broadcast
    is_module: bool = False  # whether the tensors go into a module, in the dtypes that it has
    hashes_on_cpu: bool = True  # how the checksums in `held` were computed


class Taste(NamedTuple):
    """What the generators that can share a version have in common."""

    name: str  # of the learner's attribute
    form: Form
    dtypes: tuple[tuple[str, str], ...]  # of the tensors that the generator has, by name
    hashes_on_cpu: bool


def taste_of(name: str, request: Request) -> Taste:
    held = {} if request.form.dtype or not request.is_module else request.held
    dtypes = tuple((key, each.dtype) for key, each in held.items())
    return Taste(name, request.form, dtypes, request.hashes_on_cpu)


def with_pulled(
    tastes: list[Taste], name: str, requests: list[Request], has_waited: bool
) -> list[Taste]:
    """Returns the latest tastes for which a leader should hold a version, after this pull.

    A broadcast needs no copy in host memory, unless generators pull during updates."""
    new = [taste_of(name, each) for each in requests if each.gpu is None or has_waited]
    return list(dict.fromkeys([*new, *tastes]))[:TASTES_MAX]


class Status(enum.Enum):
    """The learner's answer to a request."""

    SENT = "sent"  # The tensors may still be on their way.
    BUSY = "busy"  # Other generators have yet to take too many bytes.
    BROKEN = "broken"  # The broadcast has failed.


class Seat(NamedTuple):
    """A generator's place in a broadcast. The learner has rank 0."""

    communicator: bytes
    rank: int
    ranks: int


class Offer(NamedTuple):
    step: int | None
    shapes: dict[str, tuple[int, ...]]  # of all the module's tensors, also of those that stay
    extra_state: dict[str, bytes]  # the state_dict's other entries, encoded
    seat: Seat | None = None
    is_stand_in: bool = False  # The learner is busy, and may broadcast again next time.


class Header(NamedTuple):
    name: str
    dtype: str
    shape: tuple[int, ...]
    checksum: int  # It is checked after a broadcast, since an aborted one can deliver garbage.
    delta_bytes: tuple[int, int] | None = None  # The two parts of a Delta follow instead.
