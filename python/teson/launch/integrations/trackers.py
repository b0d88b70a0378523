"""Keeps the run that a script opens with W&B, MLflow or trackio one run, whoever leads."""

from __future__ import annotations

import os
import secrets
import sys
from typing import Any

from teson.launch.compat import MLFLOW, TRACKIO, WANDB
from teson.launch.main_process import turns
from teson.launch.runtime import notes, process
from teson.launch.runtime.call_site import caller, is_adapted


def _is_alone() -> bool:
    """Whether only this worker makes the call, as in a Trainer's tracker or in job.once()."""
    runner = turns.runner_if_any()
    return (
        is_adapted(caller()) or bool(runner and runner.is_in_item) or not process.is_main_thread()
    )


class _WandbRun:
    """W&B allows one writer. The other workers have a disabled run until they lead."""

    def __init__(self, init: Any, options: dict[str, Any]) -> None:
        vars(self).update(_init=init, _options=options, _run=None, _writes=None)

    def _teson_open(self, writes: bool) -> None:
        if writes == self._writes or self._run and self._run is not sys.modules["wandb"].run:
            return
        options = self._options | ({} if writes else {"mode": "disabled"})
        if self._run:
            options["config"] = dict(self._run.config)
            self._run.finish()
        vars(self).update(_run=self._init(**options), _writes=writes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._run, name, value)

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *error: Any) -> Any:
        return self._run.__exit__(*error)


def adapt_wandb() -> None:
    @WANDB.wrap("wandb:init")
    def init(original: Any, *arguments: Any, **options: Any) -> Any:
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
    """All workers have the run open, and the main process writes to it."""
    mlflow = sys.modules["mlflow"]

    @MLFLOW.wrap("mlflow:start_run")
    def start_run(original: Any, run_id: Any = None, *arguments: Any, **options: Any) -> Any:
        if run_id or _is_alone():
            return original(run_id, *arguments, **options)
        before = mlflow.active_run()
        run_id = notes.agree(
            turns.key_of("mlflow"), lambda: original(None, *arguments, **options).info.run_id
        )
        own = mlflow.active_run()
        return original(run_id, nested=bool(before)) if own is before else own

    for name in MLFLOW.names["mlflow"].replace("=", "").split()[1:]:
        MLFLOW.wrap(f"mlflow:{name}")(turns.on_main)


def adapt_trackio() -> None:
    @TRACKIO.wrap("trackio:init")
    def init(original: Any, project: str, name: Any = None, *others: Any, **options: Any) -> Any:
        name = name or notes.agree("trackio", lambda: f"run-{secrets.token_hex(4)}")
        return original(project, name, *others, **options | {"resume": "allow"})

    TRACKIO.wrap("trackio:log")(turns.on_main)
