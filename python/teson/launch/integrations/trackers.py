"""Keeps a script's W&B, MLflow or trackio run a single run, whichever worker leads."""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from teson.launch.compat import MLFLOW, TRACKIO, WANDB, Original
from teson.launch.main_process import turns
from teson.launch.runtime import notes, process
from teson.launch.runtime.call_site import caller, is_adapted

is_opening_everywhere = False  # whether this worker is in Accelerate's `init_trackers`


@contextmanager
def opening_everywhere() -> Iterator[None]:
    """Lets each worker start Accelerate's trackers, as if the script had opened their runs."""
    global is_opening_everywhere
    is_opening_everywhere = True
    try:
        yield
    finally:
        is_opening_everywhere = False


def _is_alone() -> bool:
    """Whether only this worker makes the call, as in a Trainer's tracker or in job.once()."""
    runner = turns.runner_if_any()
    if (is_adapted(caller()) and not is_opening_everywhere) or (runner and runner.is_in_item):
        return True
    return not process.is_main_thread()


class _WandbRun:
    """A proxy for the script's W&B run, which is reopened when the leader changes.

    W&B allows one writer, so each other worker has a disabled run until that worker leads."""

    def __init__(self, init: Original, options: dict[str, Any]) -> None:
        # An ordinary assignment would go to the run.
        vars(self).update(_init=init, _options=options, _run=None, _writes=None)

    def _teson_open(self, writes: bool) -> None:
        """Opens the real run if this worker `writes`, and a disabled one otherwise."""
        if writes == self._writes:
            return
        if self._run and self._run is not sys.modules["wandb"].run:
            return  # The script has finished this run.
        options = dict(self._options)
        if not writes:
            options["mode"] = "disabled"
        if self._run:
            options["config"] = dict(self._run.config)
            self._run.finish()
        vars(self).update(_run=self._init(**options), _writes=writes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._run, name, value)

    def __enter__(self) -> _WandbRun:
        return self

    def __exit__(self, *error: object) -> Any:
        return self._run.__exit__(*error)


def adapt_wandb() -> None:
    """Gives `wandb.init` the same run ID on all workers, and after each restart."""

    @WANDB.wrap("wandb:init")
    def init(original: Original, *arguments: object, **options: object) -> object:
        if _is_alone():
            return original(*arguments, **options)
        own = options.get("id") or os.environ.get("WANDB_RUN_ID") or secrets.token_hex(4)
        options |= {"id": notes.agree(turns.key_of("wandb"), lambda: own), "resume": "allow"}
        if os.environ.get("TESON_NO_TRACKERS"):
            options["mode"] = "disabled"
        run = _WandbRun(lambda **keywords: original(*arguments, **keywords), options)
        run._teson_open(bool(turns.on_main(lambda: True)))
        process.worker().leader_listeners.append(run._teson_open)
        return run


def adapt_mlflow() -> None:
    """Opens the same MLflow run on all workers, and lets only the main process write to it."""
    mlflow = sys.modules["mlflow"]

    @MLFLOW.wrap("mlflow:start_run")
    def start_run(
        original: Original, run_id: str | None = None, *arguments: object, **options: object
    ) -> object:
        if run_id or _is_alone():
            return original(run_id, *arguments, **options)
        before = mlflow.active_run()
        run_id = notes.agree(
            turns.key_of("mlflow"), lambda: original(None, *arguments, **options).info.run_id
        )
        # The worker that has created the run has it open already.
        own = mlflow.active_run()
        return original(run_id, nested=bool(before)) if own is before else own

    for name in MLFLOW.members("mlflow")[1:]:  # all but start_run
        MLFLOW.wrap(f"mlflow:{name}")(turns.on_main)


def adapt_trackio() -> None:
    """Resumes the same trackio run on all workers, and lets only the main process log."""

    @TRACKIO.wrap("trackio:init")
    def init(
        original: Original,
        project: str,
        name: str | None = None,
        *others: object,
        **options: object,
    ) -> object:
        key = "trackio" if _is_alone() else turns.key_of("trackio")
        name = name or notes.agree(key, lambda: f"run-{secrets.token_hex(4)}")
        return original(project, name, *others, **options | {"resume": "allow"})

    TRACKIO.wrap("trackio:log")(turns.on_main)
