"""The messages between the controller, a node and its ranks.

On the wire, a message is a JSON object whose field "kind" is its class's name in snake case.
teson/torchrun/messages.h lists the same kinds, and says when each is sent.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, field
from typing import Any, ClassVar, TypedDict


class Verdict(enum.StrEnum):
    """The result of the resume check. A rank with a wrong resume is killed, and never told."""

    PENDING = "pending"
    RIGHT = "right"
    DOUBTFUL = "doubtful"
    NEW_RUN = "new_run"  # The repeated command is other work, so there was nothing to resume.


class Topic(enum.StrEnum):
    """Why the job may go on after a warning, as job::Topic. Anything else has to stop the job."""

    COST = "cost"
    NOT_CHECKED = "not_checked"
    AS_UNDER_TORCHRUN = "as_under_torchrun"


class Stuck(enum.IntEnum):
    """Where a rank stands still, if it does. This mirrors Collectives::Stuck in stalls.h."""

    NO = 0
    IN_STEP = 1
    IN_PASS = 2


class FailureKind(enum.StrEnum):
    """The kinds of RankFailure::Kind in failures.h that a rank or its node can tell."""

    EXCEPTION = "exception"
    OUT_OF_MEMORY = "out_of_memory"
    GPU_ERROR = "gpu_error"
    COLLECTIVE = "collective"
    EXIT_CODE = "exit_code"
    SIGNAL = "signal"
    KILL = "kill"
    OOM_KILL = "oom_kill"
    CRASH = "crash"
    ABORT = "abort"


class SaveRecord(TypedDict):
    """The fields that Python reads of a Save in history.h."""

    save: int  # counts the run's saves
    step: int
    stage: int
    paths: list[str]
    name: str
    content: int
    complete: bool
    written: bool


class Past(TypedDict):
    """What the run has done before this attempt."""

    saves: list[SaveRecord]  # newest first
    rejected: list[str]  # checkpoints that did not load
    may_have_saved: bool
    run_began_ns: int  # Older files belong to another run.
    earlier_run: str  # the label under which the files of a replaced run are kept
    unfinished: list[str]  # labels of the files that interrupted saves have kept
    seed: int  # of the random generators, until the script sets its own
    verdict: Verdict
    # The user has repeated the command, and it is still open whether that continues the run.
    is_repeated: bool
    was_completed: bool
    has_resumed: bool  # Some restart or later session has resumed the run.
    inputs: dict[str, str]  # the earlier sessions' digests
    changes: list[str]  # the names of the inputs that differ


class StoredSnapshot(TypedDict):
    path: str
    stage: int


class SnapshotOrder(StoredSnapshot):
    node_bytes: float  # the most that one node wrote last time, or 0
    after: str  # the script's own newest checkpoint


class Message:
    kind: ClassVar[str]
    classes: ClassVar[dict[str, type[Message]]] = {}

    def __init_subclass__(cls, kind: str = "") -> None:
        cls.kind = kind or re.sub(r"\B([A-Z])", r"_\1", cls.__name__).lower()
        cls.classes[cls.kind] = cls


def decode(fields: dict[str, Any]) -> Message:
    """Raises TypeError if a field is missing or unknown."""
    return Message.classes[fields.pop("kind")](**fields)


class NodeReport(Message):
    """A report to the controller, from a node or from any of the node's processes."""


class Hello(NodeReport):
    pass


@dataclass
class Ready(NodeReport):
    ranks: int
    address: str  # for the store, if this node is the first
    port: int
    has_store: bool  # The node would host the store, and not rank 0.
    # These fields are set if the node has a launcher of its own.
    node_rank: int | None
    command: list[str]


@dataclass
class Surveyed(NodeReport):
    words: list[str]  # the arguments of --resume, with their patterns filled in
    paths: list[str]  # the checkpoints in these words
    has_earlier: bool
    changes: list[str]
    has_lost_checkpoints: bool


class Hooked(NodeReport):
    pass


@dataclass
class Output(NodeReport):
    text: str
    error: bool  # The text is from standard error.


@dataclass
class Notice(NodeReport):
    topic: Topic
    text: str


@dataclass
class Refused(NodeReport):
    text: str


@dataclass
class StoreEnded(NodeReport):
    status: int  # as a shell reports it


@dataclass
class Input(NodeReport):
    name: str  # "/path", "$VARIABLE" or "setting#stage"
    digest: str  # empty if the name has turned out to be no input


@dataclass
class Compared(NodeReport):
    changes: list[str]
    is_other_work: bool


@dataclass
class MustStop(NodeReport):
    text: str  # the cause and the remedy


@dataclass
class Chose(NodeReport):
    paths: list[str]
    has_earlier: bool


class SaveWanted(NodeReport):
    pass


@dataclass
class Signalled(NodeReport):
    signal: int


@dataclass
class Resting(NodeReport):
    is_resting: bool


@dataclass
class Stacks(NodeReport):
    texts: list[str]


@dataclass
class Failed(NodeReport):
    rank: int
    failure_kind: FailureKind
    cause: str
    traceback: str = ""
    # teson/torchrun/failures.h explains these fields.
    is_scripts_status: bool = False
    has_script_ended: bool = False


@dataclass
class Exited(NodeReport):
    clean: bool  # What the process has written is complete.
    survives: bool


class Idle(NodeReport):
    pass


class Ended(NodeReport):
    pass


@dataclass
class Tested(NodeReport):
    round: int
    rate: float = 0  # in bytes per second
    fault: str = ""  # a wrong result, a hardware error or a hang
    error: str = ""  # any other error
    # With these fields, the node can lead a test of a pair.
    address: str = ""
    port: int = 0
    backend: str = ""
    first_rank: int = 0
    world_size: int = 0


class Settled(NodeReport):
    pass


class RankReport(Message):
    """A rank's report to the controller. A `step` counts from the start of the rank's process."""

    rank: int  # The node fills in this field.


@dataclass
class Joined(RankReport):
    rank: int
    world_size: int
    claim: int  # link.Claim
    is_tentative: bool  # The process has only imported torch.
    trains: bool  # The process has come to its first update.
    has_own_timeout: bool  # The script has set a timeout for its collectives.


class Returned(RankReport):
    pass


class Left(RankReport):
    pass


@dataclass
class Step(RankReport):
    """A Fingerprint of history.h, and the step's metrics."""

    inputs: int
    random: int
    loss: float | None
    has_diverged: bool
    scale: float
    passes: int
    step: int = 0
    seconds: float = 0
    weights_before: int = 0
    optimizer_before: int = 0
    weights: int = 0
    optimizer: int = 0
    layout: int = 0
    rates: int = 0
    rate: float | None = None
    by: str = ""  # the optimizer's class
    torchft_step: int | None = None
    has_idle_rank: bool = False


@dataclass
class Committed(RankReport):
    """The weights that must be equal in all groups after a commit; see group_audit.h."""

    quorum: int
    torchft_step: int
    weights: int


@dataclass
class Sample(RankReport):
    """A full sample of one unit's weights and optimizer state, as described in samples.h."""

    unit: int
    layout: int
    weights: list[int]
    optimizer: list[int]
    parameters: list[int]
    signs: int
    step: int = 0
    is_saved: bool = False
    is_shared: bool = False
    is_of_snapshot: bool = False


@dataclass
class Continued(RankReport):
    """What a restart finds at its first call of the model, as described in progress.h."""

    is_redrawn: bool
    lost_module: str = ""
    has_lost_schedule: bool = False


@dataclass
class Write(RankReport):
    """A rank's report of what it has written for a save, as described in saves.h."""

    step: int
    waits: bool
    stage: int = 0
    weights: int = 0
    optimizer: int = 0
    content: int = 0
    paths: list[str] = field(default_factory=list)
    name: str = ""
    kept: str = ""
    replaces: str = ""
    begins: bool = False
    appends: bool = False
    background: bool = False


@dataclass
class Written(RankReport):
    step: int
    ends: bool = False  # A known writer is done.
    name: str = ""  # This path holds the weights.


@dataclass
class Moved(RankReport):
    source: str
    target: str  # empty if the source is deleted


@dataclass
class Saved(RankReport):
    step: int


@dataclass
class CanSave(RankReport):
    by_script: bool = False  # The script itself calls teson.should_save().


class CannotSave(RankReport):
    pass


@dataclass
class Held(RankReport):
    boundary: int


@dataclass
class Collectives(RankReport):
    """A rank's answer to a poll, with its counts of collectives, as described in stalls.h."""

    total: int = 0
    issued: dict[str, int] = field(default_factory=dict)
    stuck: Stuck = Stuck.NO
    waits_for_gpu: bool = False
    awaits_data: bool = False  # The rank waits for a server, or for a thread that may be working.


class Blocked(RankReport):
    pass


@dataclass
class Stack(RankReport):
    text: str


class StageBegan(RankReport):
    pass


@dataclass
class StageEnded(RankReport):
    stage: int


@dataclass
class SnapshotOffered(RankReport):
    stage: int
    folder: str
    next_stall: float  # in seconds, as are the other times
    obstacle: str


@dataclass
class SnapshotWritten(RankReport):
    step: int = 0
    stage: int = 0
    stall: float = 0
    next_stall: float = 0
    seconds: float = 0
    bytes: int = 0
    free: int = 0
    error: str = ""


@dataclass
class SnapshotFailed(RankReport):
    text: str


class SnapshotLoaded(RankReport):
    pass


@dataclass
class SnapshotRefused(RankReport):
    text: str
    is_final: bool  # Later snapshots would be refused too.


class SnapshotsRemoved(RankReport):
    pass


class Order(Message):
    """An order from the controller to a node, which passes some orders on to its ranks."""


@dataclass
class Prepare(Order):
    options: dict[str, str]  # the options that options.cpp defines
    nodes: int
    ranks_before: int  # what this host launched in the last attempt, or 0
    session: int
    instance: int  # names the attempt
    kept: str  # the folder of kept files
    restore: list[str]  # the labels of the backups to restore


@dataclass
class Survey(Order):
    command: list[str]
    past: Past


@dataclass
class Start(Order):
    command: list[str]
    resume_words: list[str]
    resume_paths: list[str]
    snapshot: StoredSnapshot | None
    past: Past
    attempt: int
    label: str  # the label of the attempt's kept files
    logs: str
    saves_in_place: bool  # A disk was full.
    node: int  # this node's rank
    first_rank: int
    world_size: int
    address: str  # the address of the store
    port: int
    has_store: bool  # The first node hosts the store, and not rank 0.
    interface: str
    # These fields are for torchft's groups.
    replica: int
    lighthouse: str
    shares_host: bool


@dataclass
class Signal(Order):
    signal: int


class Stopping(Order):
    """The job has been told to stop. The ranks may still save before they are ended."""


@dataclass
class Terminate(Order):
    signal: int
    tests_follow: bool = False  # The controller expects to test the hosts after the ranks' end.


@dataclass
class DumpStacks(Order):
    records: bool = False  # Also save the flight recorders, which is safe only before a kill.


@dataclass
class BeginTests(Order):
    round: int
    is_live: bool  # The ranks still train.


@dataclass
class Test(Order):
    round: int
    address: str
    port: int
    backend: str
    first_rank: int
    world_size: int


class EndTests(Order):
    pass


@dataclass
class Settle(Order):
    restore: list[str]  # labels of kept files
    discard: list[str]
    snapshots: list[str]  # folders to remove
    kills: bool  # The node kills all descendants of the ranks.
    is_last: bool  # No rank runs any more.


@dataclass
class GiveVerdict(Order, kind="verdict"):
    verdict: Verdict
    resumed_step: int = 0
    base: int = 0  # the job's step minus a rank's own count of its steps


@dataclass
class MayWrite(Order):
    rank: int


@dataclass
class Saving(Order):
    step: int  # Some rank saves the state of this step.


@dataclass
class Poll(Order):
    is_terminating: bool = False  # The node sets this field, and then needs `awaits_data`.
    is_starting: bool = False  # The attempt has made no step, so the node reports `Resting`.


class Hold(Order):
    pass


@dataclass
class SaveAt(Order):
    boundary: int
    saves: bool
    snapshot: str  # a SnapshotOrder as JSON, or empty


class Local(Message):
    """A message between a node and its processes, which the controller never sees."""


class Released(Local):
    """The job has succeeded, so a process that outlives it goes on without the node."""


@dataclass
class Staged(Local):
    path: str  # a temporary folder, which a kill would leave behind


@dataclass
class Created(Local):
    path: str  # The path is removed if the files of this label are put back.
    label: str


@dataclass
class Accessed(Local):
    path: str
    is_changed: bool  # False if the path was only read


@dataclass
class Appended(Local):
    journal: str  # a file in the run folder; see files/spans.py
    line: str
    is_first: bool  # The journal's earlier lines no longer hold.


@dataclass
class Recorded(Local):
    path: str  # a file in the run folder; see restart/continuation.py
    text: str  # An empty text removes the file.


@dataclass
class Raised(Local):
    failure_kind: FailureKind
    cause: str
    traceback: str


@dataclass
class Setup(Local):
    """What a test of the host needs to communicate as this rank does."""

    python: str
    environment: dict[str, str]
    backend: str
    gpu: int | None
    has_room: bool  # The GPU has memory for a test while the rank trains.


@dataclass
class Job(Prepare, Start):
    """All that a node knows of its attempt. Each connected Python gets a copy."""

    ranks: int  # the number of processes that this node launches
    own_address: str  # the address at which the job's other nodes reach this node
    sigterm_address: str  # the socket on which the node hears of a deferred SIGTERM
    folder: str  # the working directory
    attempt_began_ns: int
    rank: int = 0  # the rank of the launched process from which this Python descends
    is_launched: bool = False  # This Python is the first to connect from that process.
    # These fields are those of GiveVerdict.
    resumed_step: int = 0
    base: int = 0

    def take_verdict(self, order: GiveVerdict) -> None:
        self.resumed_step = order.resumed_step
        self.base = order.base
        if order.verdict == Verdict.NEW_RUN:
            self.snapshot = None
            self.past["saves"] = []
            self.past["run_began_ns"] = self.attempt_began_ns
            self.past["earlier_run"] = self.label
        self.past["is_repeated"] = False
        self.past["verdict"] = order.verdict
