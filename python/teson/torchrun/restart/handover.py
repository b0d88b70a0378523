"""Chooses the places at which a rank records its variables, and a restart gets them back.

A restart shares with the run the first call of the model after a save, and the end of that step. A
rank that saves nothing may hear of the save only between the two. At the call, it then takes those
variables from rank 0 that both had in common at the step's end. Since no step may follow at all,
the variables are also read at the save.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import base64
import contextlib
import math
import pickle
from dataclasses import dataclass, replace
from pathlib import Path

from teson.common.file_events import muted
from teson.torchrun import messages
from teson.torchrun.link import Link
from teson.torchrun.messages import Topic
from teson.torchrun.restart.changes import Changes, Moment
from teson.torchrun.restart.variables import name_of


@dataclass
class Moments:
    """A rank's variables between a save and the end of the next step."""

    world_size: int = 0
    at_save: Moment | None = None
    at_place: Moment | None = None
    at_end: Moment | None = None
    place: str = ""
    inputs: int = 0  # a digest of the model's inputs at that place
    loss: float | None = None


class Handover:
    """`step` counts the job's steps in all methods."""

    def __init__(self, link: Link) -> None:
        self.changes = Changes()
        self.is_redrawn = False  # The restart has come to its model with other random states.
        self._link = link
        self._must_stop = link.job.options["resume-check"] == "stop"
        self._done_steps: set[int] = set()
        self._due: Moments | None = None  # until the end of this step

    def store(self, step: int, moments: Moments | None) -> None:
        """None removes the step's file."""
        text = base64.b64encode(pickle.dumps(moments)).decode() if moments else ""
        self._link.send(messages.Recorded(str(self._file(step, self._link.rank)), text))

    def restore_at(self, step: int, place: str, inputs: int, is_presumed: bool = False) -> None:
        """The step `is_presumed` if this rank has no record of its weights."""
        if step in self._done_steps:
            return
        of_rank_0 = self._load(step, 0)
        is_resized = of_rank_0.world_size not in (0, self._link.world_size)
        is_of_rank_0_alone = self._link.rank > 0 and not of_rank_0.at_end
        if is_presumed and not (is_resized or is_of_rank_0_alone):
            return
        own = Moments() if is_resized else self._load(step, self._link.rank)
        if own.at_place and own.place == place:
            if own.inputs == inputs:
                self._restore(own.at_place)
            else:
                self._restore_with_other_inputs(step, own.at_place)
                self._due = replace(own, loss=None)
        elif of_rank_0.at_place and of_rank_0.place == place:
            if own.at_end and of_rank_0.at_end:
                self._due = own
                self._restore(_in_common(of_rank_0.at_place, of_rank_0.at_end, own.at_end))
            else:
                self._restore(of_rank_0.at_place, only_untouched=True)
        elif not (own.at_end or own.at_place) and (moment := own.at_save or of_rank_0.at_save):
            self._restore(moment, only_untouched=True, is_of_save=True)
        else:
            return
        self._done_steps.add(step)

    def restore_at_end(self, step: int | None, loss: float | None) -> None:
        """`step` is None unless this is a restart's first step after a recorded save."""
        import torch

        due = self._due
        self._due = None
        if step is not None and step not in self._done_steps:
            self._done_steps.add(step)
            due = self._load(step, self._link.rank)
        if not due or not due.at_end or due.world_size != self._link.world_size:
            return
        restored = self._restore(due.at_end)
        if restored and loss is not None and due.loss is not None and not self.is_redrawn:
            tolerance = 1e-2 if torch.cuda.is_initialized() else 1e-6
            if not math.isclose(loss, due.loss, rel_tol=tolerance):
                self._refuse(
                    f"the first step has another loss, since it lacked {' or '.join(restored)}. "
                    "Save and load it"
                )

    def _restore_with_other_inputs(self, step: int, moment: Moment) -> None:
        """Restored variables would make the next steps match, and so hide the fault.

        The controller stops the job unless other random numbers may explain the inputs."""
        has_own_batch = self.changes.has_own_batch(moment)
        # The batch must not get the earlier one's labels.
        changes = {x: change for x, change in moment.changes.items() if not change.value.devices}
        if self.is_redrawn and self._restore(replace(moment, changes=changes)):
            if not has_own_batch:
                self._refuse(
                    f"step {step + 1} has other inputs than before. Restore the data loader's "
                    "position and its random state"
                )

    def _restore(
        self, moment: Moment, only_untouched: bool = False, is_of_save: bool = False
    ) -> list[str]:
        outcome = self.changes.restore(moment, only_untouched or not self._must_stop, is_of_save)
        if outcome.lost:
            names = " and ".join(map(name_of, outcome.lost))
            self._refuse(f"the restart has lost {names}. Save and load it")
        if outcome.setups:
            self._refuse(
                "the restart cannot tell whether to repeat the code that has set "
                f"{' and '.join(map(name_of, outcome.setups))}. If every process needs that code, "
                "run it before the model's call; if not, save and load the flag"
            )
        return list(map(name_of, outcome.restored))

    def _refuse(self, text: str) -> None:
        if self._must_stop:
            self._link.stop_job(f"wrong resume: {text}, or accept this with --resume-check=warn")
        self._link.warn(Topic.AS_UNDER_TORCHRUN, f"the resume differs: {text}")

    def _file(self, step: int, rank: int) -> Path:
        name = f"{rank}-{self._link.job.past['seed']}-{step}.variables"
        return Path(self._link.job.kept).with_name("random") / name

    @muted()
    def _load(self, step: int, rank: int) -> Moments:
        with contextlib.suppress(FileNotFoundError):
            moments: Moments = pickle.loads(base64.b64decode(self._file(step, rank).read_bytes()))
            return moments
        return Moments()


def _in_common(at_place: Moment, at_end: Moment, own_end: Moment) -> Moment:
    """Leaves out each variable that differs between the ranks, with the rest of its object."""
    ends = at_end.changes, own_end.changes
    first, second = ({(x, change.value.digest) for x, change in each.items()} for each in ends)
    own = {path[: max(2, len(path) - 1)] for path, _ in first ^ second}
    changes = {x: y for x, y in at_place.changes.items() if x not in own and x[:-1] not in own}
    return replace(own_end, changes=changes)
