"""Checks that the first step after a resume equals the step that originally followed the save."""

from __future__ import annotations

import contextlib
import json
import pathlib
from collections.abc import Callable, Sequence
from typing import Any

import torch

from teson.common.replacing import write_json
from teson.launch import Refusal
from teson.launch.data.dealing.dealer import has_unrepeatable_data
from teson.launch.runtime.determinism import has_repeatable_bits
from teson.launch.runtime.process import Process
from teson.launch.state.values import Digests, digest, from_bytes
from teson.notices import NotChecked, Notice

from .rounds import Round, RoundKind

_FORMAT = 1  # Raise this number whenever the way of computing a digest changes.
_EFFECTS = b"is_cumulative"  # marks a result with side effects: see side_effects.py
_FILES_MAX = 100
_NONE_BYTES_MAX = 4096  # A longer value is not None.
_CALL = "the calls of the job"
_VALUES = "the values"
_UPDATE = "update"
_NUMBER = "number"  # the serialized value of a `job.once` that has returned a float

Observation = dict[str, Any]


def _without_effects(result: bytes) -> object:
    """Returns an item's result without side effects, whose form depends on the number of
    workers."""
    return from_bytes(result, torch.device("cpu"))[0] if _EFFECTS in result else result


class Witness:
    """Records a witness after a save, or compares a resumed run with one.

    A *witness* lists digests of what follows a save: each round's items and values, the next step's
    gradient, and the kept state after its update. All shards of a replica must make the same
    calls."""

    def __init__(
        self, process: Process, arithmetic: str, fingerprint: Callable[[], Digests]
    ) -> None:
        """`arithmetic` describes the platform, on which the bits of a result depend.

        `fingerprint` returns digests of the kept state."""
        self._process = process
        self._arithmetic = arithmetic
        self._fingerprint = fingerprint
        self._folder = pathlib.Path(process.settings["run_dir"], "witness")
        self._step = 0  # the step of the save
        self._seen: list[Observation] | None = None  # the observations since the save, if active
        self._expected: list[Observation] | None = None
        self._writes = self._has_stepped = False
        self.doubt = ""  # why a difference need not be the script's fault
        self._latest: dict[object, tuple[int, bytes]] = {}  # step and value, by call of `once`
        self.warnings: list[Notice] = []  # for the leader to print

    @property
    def is_active(self) -> bool:
        return self._seen is not None

    @property
    def _path(self) -> pathlib.Path:
        return self._folder / f"step-{self._step}.json"

    def record(self, step: int, writes: bool) -> None:
        """Starts a witness for the state that is being saved after `step`."""
        self._step = step
        self._writes = writes
        self._has_stepped = False
        self._seen = []
        self._expected = None
        if writes:
            with contextlib.suppress(OSError):
                self._folder.mkdir(exist_ok=True)
                by_age = sorted(self._folder.glob("*"), key=lambda path: path.stat().st_mtime)
                for path in (self._path, *by_age[:-_FILES_MAX]):
                    path.unlink(missing_ok=True)

    def check(self, step: int, of_shards: Callable[[Any], Any]) -> None:
        """Starts to compare with the witness of checkpoint `step`. Warns if it has none."""
        self._step = step
        # All shards use the first shard's file, since their hosts may see different files.
        arithmetic, expected = json.loads(of_shards(json.dumps(self._read()))[0])
        if not any("the gradient" in each for each in expected):
            self.warnings.append(
                NotChecked(
                    f"the run has no record of the step after the checkpoint of step {step}, "
                    "so this resume is not checked"
                )
            )
            return
        self._seen = []
        self._expected = expected
        if arithmetic != self._arithmetic:
            then, now = arithmetic.split(", "), self._arithmetic.split(", ")
            lost = ", ".join(each for each in then if each not in now)
            gained = ", ".join(each for each in now if each not in then)
            self.doubt = f"that run had {lost}" if lost else f"this run has {gained}"
        elif has_unrepeatable_data():
            self.doubt = "the same samples have given different batches before"
        elif not self._process.settings["cluster.audit_cost"]:
            self.doubt = "cluster.audit_cost is 0"

    def _read(self) -> tuple[str, list[Observation]]:
        """Returns the stored arithmetic and observations, which are empty without a usable file."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            found = json.loads(self._path.read_bytes())
            if found["format"] == _FORMAT:
                return found["arithmetic"], [dict(each) for each in found["observations"]]
        return "", []

    def skipped_value(self, round_: Round) -> bytes | None:
        """Returns the value to use for a skipped `job.once`, or None if the rehearsal must stop.

        A *rehearsal* computes a step only to record its witness, and so must not run a `job.once`.
        A call may be skipped if its latest run returned None, as logging does."""
        step, value = self._latest.get(round_.claims["call"], (-2, b""))
        previous_step = self._step if self._has_stepped else self._step - 1
        if step >= previous_step and from_bytes(value, torch.device("cpu"))[0] is None:
            return value
        return None

    def before(self, round_: Round, items: Sequence[int], rehearses: bool) -> None:
        """Observes a round's items, unless the witness ends before this round."""
        if self._seen is None:
            return
        if self._expected is not None:
            ends = self._expected[len(self._seen)].get(_CALL) == _UPDATE
        else:
            may_write = round_.kind == RoundKind.once and round_.runs_script
            ends = self._has_stepped or (rehearses and may_write)
            ends = ends and not self.skipped_value(round_)
        if ends:
            self.at_boundary()
            self.close()
        else:
            self._observe({_CALL: round_.kind.name, "the items": digest(list(items))})

    def on_gradient(self, gradient_digest: int) -> None:
        self._has_stepped = True
        self._observe({"the gradient": gradient_digest})
        self._write()  # in case the process does not get through the update

    def repeated(self, value: bytes) -> bytes:
        """Takes the value of a `job.once`. A checked step gets the float that the first one got.

        Otherwise a clock could be the cause of any difference. No other value is stored, since it
        might be a secret, or stand for something in an earlier process."""
        if self._seen is None or len(value) > _NONE_BYTES_MAX or _EFFECTS in value:
            return value
        if type(from_bytes(value, torch.device("cpu"))[0]) is not float:
            return value
        recorded = self._expected[len(self._seen) - 1] if self._expected else {}
        self._seen[-1][_NUMBER] = recorded.get(_NUMBER, value.hex())
        return bytes.fromhex(self._seen[-1][_NUMBER])

    def after(self, round_: Round, values: list[bytes], step: int) -> None:
        """Observes a round's values, and remembers those that `skipped_value` may need."""
        call = round_.claims["call"]
        self._latest.pop(call, None)
        if round_.kind == RoundKind.once:
            value = values[0]
            if len(value) <= _NONE_BYTES_MAX and _EFFECTS not in value:
                self._latest[call] = step, value
        if self.is_active:
            found = {_VALUES: digest(list(map(_without_effects, values)))}
            # The step's gradient was equal, so a microbatch's value excuses no later difference.
            self._observe(found, may_excuse=round_.kind != RoundKind.accumulate)
        if round_.steps_left == 0:
            self.close()

    def at_boundary(self) -> None:
        """Completes the witness with the kept state, if its step has been taken."""
        if self.is_active and self._has_stepped:
            self._observe({_CALL: _UPDATE, **self._fingerprint()})
            self._write()
            self.close()

    def close(self) -> None:
        self._seen = None

    def _write(self) -> None:
        if self._writes and self._seen:
            witness = dict(format=_FORMAT, arithmetic=self._arithmetic, observations=self._seen)
            with contextlib.suppress(OSError):
                write_json(self._path, witness, is_shared=True)

    def _observe(self, found: Observation, may_excuse: bool = False) -> None:
        """Records an observation. In a check, it must equal the next expected one."""
        if self._seen is None:
            return
        self._seen.append(found)
        if self._expected is None:
            return

        expected = self._expected[len(self._seen) - 1]
        if len(self._seen) == len(self._expected):
            self.close()
        different = [name for name, value in expected.items() if found.get(name) != value]
        different = [name for name in different if name != _NUMBER]
        if different and not has_repeatable_bits():  # Only the calls and their items must repeat.
            different = [name for name in different if name in (_CALL, "the items")]
        if different == [_VALUES] and may_excuse:
            self.doubt = self.doubt or "an item has returned another value, as a server may"
        elif different and different != [_VALUES]:
            self.close()
            self._report(_CALL if _CALL in different else ", ".join(different))

    def _report(self, what: str) -> None:
        """Ends the run, or only warns if there is a `doubt`."""
        text = f"step {self._step + 1} differs in {what} from the run that saved the checkpoint"
        if self.doubt:
            self.warnings.append(NotChecked(f"{text}. Training goes on, since {self.doubt}"))
            return
        self._process.fail(
            Refusal(
                f"{text}. The script probably has state that a restart loses, which an "
                "earlier warning may name. To go on regardless, as after a deliberate change, give "
                "--accept-changes"
            )
        )
