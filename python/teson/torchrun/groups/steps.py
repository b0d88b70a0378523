"""Counts the steps of a rank of a torchft group, and samples the weights for the checks of groups.

Two rules hold for DDP, HSDP, LocalSGD and DiLoCo alike, so nothing here asks for the algorithm:

- The first update after a commit begins with the same weights in all groups. That update is the
  committed step under DDP, the next local step under LocalSGD, and the outer step of the
  synchronized fragment under DiLoCo.
- The state that a script has loaded lasts until its first update.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from teson.torchrun import messages, sampling
from teson.torchrun.link import Claim, Link
from teson.torchrun.messages import Topic
from teson.torchrun.steps import Steps

if TYPE_CHECKING:
    from torch.optim import Optimizer

_ABORTS_BEFORE_WARNING = 5
# The wait for the resume check is bounded, since another rank's first step may need this rank.
_VERDICT_SECONDS = 600


class Commit(NamedTuple):
    """Names a commit in all groups that have taken part in it."""

    quorum: int
    step: int  # the Manager's step, which begins at 0 again unless the script saves the Manager


class GroupSteps(Steps):
    """The steps under --replicas, which are torchft's commits instead of an optimizer's updates."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        self.has_manager = False  # torchtitan imports torchft even if it makes no Manager.
        # The `id`s of the parameters that Streaming DiLoCo is synchronizing. Its outer optimizer
        # may also hold other fragments, which differ between the groups.
        self.fragment: set[int] | None = None
        self._aborts = 0  # the steps that torchft has aborted since its last commit
        self._unaudited: Commit | None = None  # the last commit, until an update follows it
        # The next two fields are used only until the first commit.
        self._loaded: list[messages.Sample] = []  # the state before the first update
        self._updated: int | None = None  # a digest of the weights that the last update has left

    def sample_all(self, is_of_snapshot: bool = False) -> None:
        for sample in self._full_samples():
            self._link.send(replace(sample, step=self.count, is_saved=True))

    def on_quorum(self) -> None:
        if not self.count:
            self._forget_warm_up()

    def on_abort(self, error: Exception | None) -> None:
        """Keeps the discarded passes out of the next step's loss."""
        self.passes.end()
        self._aborts += 1
        if self._aborts == _ABORTS_BEFORE_WARNING and error:  # Other ranks may have the error.
            cause = str(error).partition("\n")[0]
            self._link.warn(
                Topic.COST,
                f"torchft has aborted {self._aborts} steps in a row, and keeps trying. Check that "
                f"the groups can reach each other. The last error: {cause}",
            )

    def on_commit(self, commit: Commit) -> None:
        """Reports a step. After the first one, waits for the check of the resume."""
        self._aborts = 0
        self._unaudited = commit
        self._link.join(Claim.TRAINS)
        if not self.count:
            self._send_loaded_state()
        self._report(replace(self.passes.fingerprint(), torchft_step=commit.step, by="torchft"))
        self.passes.end()
        if self.count == 1:  # A restarted group must not run ahead of the groups that it joins.
            self._link.wait_for_verdict(_VERDICT_SECONDS)

    def _on_optimizer(self, optimizer: Optimizer) -> None:
        self._units.setdefault(optimizer, {})

    def _before_update(self, optimizer: Optimizer) -> None:
        self._on_optimizer(optimizer)
        if not self.has_manager:
            self._refuse(optimizer)
        if not self.count:
            self._forget_warm_up()
            self._loaded = self._loaded or self._full_samples()
            self._updated = None
        if commit := self._unaudited:
            self._unaudited = None
            weights = sampling.digest(sampling.spot_weights(optimizer, self.fragment))
            self._link.send(messages.Committed(commit.quorum, commit.step, weights))

    def _after_update(self, optimizer: Optimizer) -> None:
        self.updates_within_steps += 1
        if not self.count:
            self._updated = self._digest_weights()

    def _refuse(self, optimizer: Optimizer) -> None:
        parameters = sampling.parameters_of(optimizer)
        if parameters and not self._is_fake(optimizer, parameters):
            self._link.join(Claim.TRAINS)
            text = "--replicas needs a script that uses torchft; its groups would each train alone"
            self._link.send(messages.Refused(text=text))
            self._link.wait_for_verdict(_VERDICT_SECONDS)

    def _forget_warm_up(self) -> None:
        """Weights that have changed since the last update have been loaded only now."""
        if self._updated is not None and self._updated != self._digest_weights():
            self._loaded = []

    def _send_loaded_state(self) -> None:
        if not self._digest_weights():
            self._link.warn(
                Topic.NOT_CHECKED,
                "the groups' weights are not compared, and their resumes are not checked, since "
                "no optimizer of torch.optim has parameters that can be sampled",
            )
        for sample in self._loaded or self._full_samples():
            self._link.send(sample)

    def _digest_weights(self) -> int:
        parts = [part for optimizer in self._units for part in sampling.spot_weights(optimizer)]
        return sampling.digest(parts)

    def _full_samples(self) -> list[messages.Sample]:
        samples = (
            self._full_sample(number, optimizer, sampling.parameters_of(optimizer))
            for number, optimizer in enumerate(self._units)
        )
        return [each for each in samples if each]
