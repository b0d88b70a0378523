"""Decides when a step's microbatches are computed in order, as one process would compute them.

Workers divide a step's microbatches, which is exact only if these are independent. A microbatch
may instead use `.grad`, write a buffer, or read what an earlier one has changed. That shows in the
reports of the divided round. Every worker then discards the round's result, and computes all
microbatches itself, in order. Later steps are computed in order from the start, for as long as the
cause lasts. Their rounds only vote on the result.
"""

from __future__ import annotations

import os

from teson.notices import Cost

from .rounds import Workers

# `teson launch --in-order` sets this variable.
IS_FORCED = bool(os.environ.get("TESON_IN_ORDER"))
_LASTING_STEPS = 4  # A cause that lasts so many steps is taken to last for good.


class Ordering:
    """The calls of `job.accumulate` whose next step is computed in order.

    All workers must agree on that, so `note` may depend only on a round's shared reports."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        # How many steps in a row have had a cause, by the call's source code. Checkpoints store it.
        self.streaks: dict[str, int] = {}

    def is_due(self, code: str) -> bool:
        return IS_FORCED or bool(self.streaks.get(code))

    def note(self, code: str, cause: str, items: int) -> None:
        """Takes the reason why a finished step's `items` need their order, or "" if they do not."""
        if not cause:
            if code in self.streaks:
                self.streaks[code] = 0
            return
        self.streaks[code] = self.streaks.get(code, 0) + 1
        workers = self._workers
        slowdown = items / -(-items // workers.items_at_once)
        if self.streaks[code] != _LASTING_STEPS or slowdown == 1 or IS_FORCED:
            return
        if workers.leads:
            text = f"{cause}, so every worker must compute all microbatches, in order"
            cost = f"That makes a step {slowdown:.2g} times as slow"
            workers.warn(Cost(f"{text}. {cost}. To avoid that, move the code between steps"))
