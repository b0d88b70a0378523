"""The kinds of messages. teson/cluster/torchrun/messages.h describes reports and orders."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import Any

Message = dict[str, Any]


class Kind(str, Enum):
    """It equals its name in lower case, which is a message's field "kind"."""

    @staticmethod
    def _generate_next_value_(name: str, *_: Any) -> str:
        return name.lower()


class NodeReport(Kind):
    HELLO = auto()
    READY = auto()
    OUTPUT = auto()
    WARNING = auto()
    REFUSED = auto()
    CHOSE = auto()
    SAVE_WANTED = auto()
    SIGNALLED = auto()
    STACKS = auto()
    FAILED = auto()
    EXITED = auto()
    ENDED = auto()
    TESTED = auto()
    SETTLED = auto()


class RankReport(Kind):
    JOINED = auto()
    LEFT = auto()
    STEP = auto()
    SAMPLE = auto()
    WRITE = auto()
    WRITTEN = auto()
    MOVED = auto()
    SAVED = auto()
    CAN_SAVE = auto()
    CANNOT_SAVE = auto()
    HELD = auto()
    COLLECTIVES = auto()
    STACK = auto()
    SNAPSHOT_OFFERED = auto()
    SNAPSHOT_WRITTEN = auto()
    SNAPSHOT_FAILED = auto()
    SNAPSHOT_LOADED = auto()
    SNAPSHOT_REFUSED = auto()
    SNAPSHOTS_REMOVED = auto()
    STAGE_ENDED = auto()


class Order(Kind):
    PREPARE = auto()
    START = auto()
    SIGNAL = auto()
    TERMINATE = auto()
    STACKS = auto()
    BEGIN_TESTS = auto()
    TEST = auto()
    END_TESTS = auto()
    SETTLE = auto()
    VERDICT = auto()
    MAY_WRITE = auto()
    POLL = auto()
    HOLD = auto()
    SAVE_AT = auto()


class Local(Kind):
    """Between a node and its ranks."""

    IGNORES_SIGTERM = auto()  # so that it lives to save on request
    STAGED = auto()  # path: a temporary file, which a kill would leave behind
    RAISED = auto()  # cause, traceback: of an uncaught exception
    SETUP = auto()  # the fields of collectives.describe_setup
    NATIVE_STACK = (
        auto()
    )  # records: as in STACKS. It asks a rank to write it to its pipe for stacks


class Verdict(Kind):
    """On a resume. A rank never hears of a wrong one, since it is killed."""

    PENDING = auto()
    RIGHT = auto()
    DOUBTFUL = auto()


class Stuck(IntEnum):
    """As Collectives::Stuck in stalls.h."""

    NO = 0
    IN_STEP = 1
    IN_PASS = 2
