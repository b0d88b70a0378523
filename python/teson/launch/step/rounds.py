"""The interface between a Job and its workers, and its implementation for one plain process.

A *round* is one call of `job.accumulate`, `job.map` or `job.once`. Its *items*, such as the
microbatches of a step, are divided among the workers, and every worker gets all results.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol, TypeVar

import torch

from teson.launch import NamedObjects, Refusal
from teson.launch.calls import Call
from teson.launch.data.dealing.batches import DeferredBatch
from teson.launch.runtime.native import StepMetrics
from teson.launch.state.census import listed
from teson.launch.state.values import Digests, TensorNames, ValueReader, digest, on_host
from teson.notices import Accepted, Notice, accepts_changes, show

T = TypeVar("T")
Claims = dict[str, Any]  # what the workers must agree on, by its name in messages (train::Claims)
UNREPEATABLE = b"unrepeatable"  # train::unrepeatable_value
LANES_DEFAULT = 1024  # batch.lanes of `teson launch`


def is_power_of_two(number: int) -> bool:
    """Also true for 0. Costly checks run at these counts, so their share of a run keeps falling."""
    return number & (number - 1) == 0


class RoundKind(enum.IntEnum):
    """The call that a round serves (train::Round::Kind). Names seed items; values are stored."""

    map = 0
    once = 1
    accumulate = 2
    poll = 5  # A replicated actor waits for a call.
    empty_step = 6  # A replicated actor commits a step only to reach a boundary.
    load = 7  # Each item goes to the worker that will compute it in the next step.


class Version:
    """Versions of the rounds. A run keeps its first, since a resume replays the logged rounds."""

    SHORT_EVALUATION_ROUNDS = 3  # An evaluation's window of batches takes several rounds.
    DEALT_BATCHES = 5  # Only the worker that computes a batch loads it.
    DEALT_SUBCLASSES = 6  # That holds for subclasses of DataLoader too.
    WHOLE_FINGERPRINTS = 7  # A witness covers all of the kept state, and its order.
    TOOLS_ONCE = 8  # The calls of GRPO's tools are rounds.
    LONG_NORMS = 9  # On a GPU, the gradient's norm is taken in longer pieces.
    LATEST = LONG_NORMS


class GradientListener(Protocol):
    def on_final(self, begin: int, end: int) -> None: ...


class LaneBuffer:
    """A lane's flat fp32 gradient, which is allocated at first use, after the logits are freed."""

    def __init__(self, make: Callable[[], torch.Tensor]) -> None:
        self._make = make

    @functools.cached_property
    def flat(self) -> torch.Tensor:
        return self._make()

    def release(self) -> None:
        """Drops the buffer. Call this before a pass that will overwrite the whole gradient."""
        vars(self).pop("flat", None)


class Item(NamedTuple):
    """One item for this worker to compute, and the buffer for its gradient (train::Item)."""

    number: int
    gradient: LaneBuffer | None = None
    is_first: bool = False
    listener: GradientListener | None = None
    ranks: int = 1
    is_audit: bool = False
    # If this worker has computed all earlier items, their gradients are in these buffers.
    earlier: list[torch.Tensor] | None = None


def sum_in_order(
    count: int,
    lanes: int,
    compute: Callable[[Item], bytes],
    allocate: Callable[[], torch.Tensor],
    park: Callable[[torch.Tensor], torch.Tensor] = lambda buffer: buffer,
) -> tuple[torch.Tensor, list[bytes]]:
    """Computes a step's items in this process, and returns their summed gradient and results.

    The sum follows the lane tree, and so has the bits that any number of workers get. `park` may
    move a finished lane to other memory."""
    lanes = min(count, lanes)
    results: list[bytes] = []

    def total(first: int, end: int, earlier: list[torch.Tensor]) -> torch.Tensor:
        if end - first > 1:
            middle = first + (1 << (end - first - 1).bit_length() - 1)
            left = total(first, middle, earlier)
            return left.add_(total(middle, end, [*earlier, left]))
        buffer = LaneBuffer(allocate)
        numbers = range(first * count // lanes, end * count // lanes)
        for number in numbers:
            is_first = number == numbers[0]
            sums = earlier if is_first else [*earlier, buffer.flat]
            results.append(compute(Item(number, buffer, is_first, earlier=sums)))
        return park(buffer.flat)

    return total(0, lanes, []), results


@dataclasses.dataclass
class Round:
    """One call of the job: its items, and the `claims` that all workers must agree on."""

    kind: RoundKind
    claims: Claims
    items: Sequence[Any]
    compute: Callable[[Item], bytes]
    take_gradient: Callable[[torch.Tensor, list[bytes]], StepMetrics] | None = None
    elements: int = 0
    steps_left: int | None = None  # the steps that follow this step, if known
    # Computes an item twice, and returns the parameters whose gradients differ.
    repeat: Callable[[Item], list[str]] | None = None
    runs_script: bool = True  # False for a round that only broadcasts a value
    is_continued: bool = False  # whether an earlier round has had the same call's first items

    def item_digests(self) -> list[int]:
        """Returns what the workers compare to know that they have the same items."""
        items = list(self.items)
        if all(type(each) is DeferredBatch and each.digest is not None for each in items):
            return [each.digest for each in items]  # Their owners have sent the digests.
        return [digest(each) for each in on_host(items)]


class Script(Protocol):
    """What the native side asks about the script's state between items (train::Script)."""

    def digests(self, all_tensors: bool) -> Digests: ...
    def fingerprint(self) -> Digests: ...
    def save(self) -> Any: ...
    def weights_sha256(self) -> str: ...
    def trainable(self) -> TensorNames: ...
    def models(self) -> NamedObjects: ...


class Workers:
    """The workers that run the rounds. This base class is the one process of plain `python`.

    All workers make the same calls in the same order, on their main threads: `join` once, `resume`
    if that has returned a state, then rounds and boundaries, and `end` last. A round returns only
    with the results of all items, whichever workers die meanwhile."""

    may_restart = False
    has_leader = True  # The workers choose a leader in their first round.
    applies_edits = False  # The script's settings take the place of the saved ones.
    begins_branch = False  # The saved state is another run's.
    rehearses = False  # The run has stopped, and this step only makes a witness.
    replayed_step: int | None = None  # the step that `teson replay` explains
    has_witnesses = True  # A replicated actor has none: its journal checks a resume.
    arithmetic = ""  # describes the platform, on which the bits of a result depend
    call: Call | None = None  # the running call of a replicated actor
    sharding: Any = None  # the ParameterSharding, if a replica has several workers

    def __init__(self) -> None:
        self.device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
        self.replicas = self.shards = self.lanes = 1  # `shards` counts all workers of a replica.
        self.split_degree = 1  # the number of workers that compute each microbatch together
        self.lanes_max = LANES_DEFAULT
        self.expert_parallel: int | None = None
        self.router_bias_rate = 0.0
        self.step = 0  # Seeds depend on this count, so it leaves out empty steps.
        self.empty_steps = 0
        self.leads = True
        self._named: set[str] = set()

    @property
    def count(self) -> int:
        """The number of workers when no replica is missing."""
        return self.replicas * self.shards

    @property
    def keeps_writes(self) -> bool:
        """Whether an item's writes to a module may stay: it has no peer, and no call to undo."""
        return self.count == 1 and not self.call

    @property
    def items_at_once(self) -> int:
        """The number of microbatches that keep all workers busy."""
        return self.count // self.split_degree

    def join(self, script: Script) -> ValueReader | None:
        """Joins the other workers. Returns the state to resume from, or None to start afresh."""
        return None

    def resume(self, saved: ValueReader) -> None:
        """Begins to check the script against the state that `join` has returned, once migrated.

        Raises Refusal if the script's settings differ from the saved ones."""

    def go_live(self, rounds: int) -> None:
        """The script has reached the state that was saved after so many `rounds`, or its start."""

    def boundary(self, rounds: int) -> None:
        """Marks a boundary between rounds. `rounds` is the number of the run's rounds so far."""

    def plan_memory(self, tensors: Collection[torch.Tensor], items: int, elements: int) -> None:
        """Raises Refusal if the next step's gradient does not fit beside the kept `tensors`."""

    def first_version(self) -> int:
        """Returns the Version with which the run began. Call this before `first_count`."""
        return Version.LATEST

    def first_count(self) -> int:
        """Returns the run's `items_at_once` at its first start, or 1 under `--torchrun-ranks`."""
        return 1

    def broadcast(self, round_: Round) -> list[bytes]:
        """Runs a round of one item that is neither logged nor part of a witness."""
        return [round_.compute(Item(0))]

    def load(self, round_: Round) -> list[bytes]:
        """Runs a round of the kind `load`, which is neither logged nor part of a witness."""
        return [round_.compute(Item(number)) for number in range(len(round_.items))]

    def guard_in_loop(self, place: str) -> AbstractContextManager[bool]:
        """Surrounds a guarded block, and yields whether this worker is to run it.

        The others wait for that worker, and one of them takes its place if it dies. A replica may
        skip the guard at this `place`, but its shards must agree."""
        return nullcontext(self.leads)

    def of_shards(self, value: T) -> list[T]:
        """All-gathers a JSON `value` within this replica. Every shard must make the call."""
        return [value]

    def enter_loop(self, objects: Iterable[object]) -> None:
        """The script is entering a loop, from which it can reach these `objects`."""

    def leave_loop(self) -> None:
        """The script has left an outermost loop."""

    def stop_unless_accepted(self, problem: str) -> None:
        """Ends the run, since its result may be wrong from here on. The user may accept that."""
        if accepts_changes() or self.replayed_step:
            self.warn(Accepted(problem))
            return
        with self.ending_at_refusal():
            raise Refusal(f"{problem}. To go on regardless, give --accept-changes")

    def examine(self, error: Exception) -> None:
        """A replicated actor's call has raised this error, which its caller is about to get."""

    def warn(self, notice: Notice) -> None:
        """Shows a warning that the other workers may not have."""
        show(notice)

    def warn_once(self, names: list[str], problem: Notice) -> None:
        """Prints a warning on the leader, for the variables that no earlier warning has named."""
        if self.leads and (new := [name for name in names if name not in self._named]):
            self._named.update(new)
            self.warn(type(problem)(f"{listed(new)} {problem}"))

    def repeating(self) -> AbstractContextManager[None]:
        """Surrounds items that are computed again, whose output is not shown."""
        return nullcontext()

    def computing_all(self) -> AbstractContextManager[bool]:
        """Surrounds items that every worker computes. Yields whether this one writes their logs."""
        return nullcontext(True)

    def ending_at_refusal(self) -> AbstractContextManager[None]:
        """Surrounds a round, whose Refusal must end the run even if the script would catch it."""
        return nullcontext()

    def without_appends(self) -> AbstractContextManager[None]:
        """Surrounds a block in which the main process appends the same lines to the open logs."""
        return nullcontext()

    def end(self) -> None:
        """The script has ended."""

    def settle(self, round_: Round, values: list[bytes], gradient_digest: int | None) -> None:
        """Takes the final results of a round of `job.accumulate` or `job.map`, after its review."""

    def report_validation_loss(self, loss: float) -> None:
        """Adds the loss to the run's records at the present step."""

    def run(self, round_: Round) -> list[bytes]:
        """Returns the serialized results of all items, in their order. A round with gradients also
        passes their sum to `take_gradient`, and counts as a step."""
        count = len(round_.items)
        if round_.take_gradient is None:
            return [round_.compute(Item(number)) for number in range(count)]
        allocate = functools.partial(
            torch.empty, round_.elements, dtype=torch.float32, device=self.device
        )
        total, values = sum_in_order(count, self.lanes_max, round_.compute, allocate)
        if round_.take_gradient(total, values).is_empty:
            self.empty_steps += 1
        else:
            self.step += 1
        return values
