"""Checks the Trainer's checkpoints for `resume_from_checkpoint` and `load_best_model_at_end`."""

from __future__ import annotations

import os
import pathlib
from typing import TYPE_CHECKING, Any

from teson.common.replacing import replacing
from teson.launch import Refusal, current
from teson.launch.runtime import process

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments


def starting_point(args: TrainingArguments, wanted: Any) -> Any:
    """Returns the `resume_from_checkpoint` with which this training first began.

    A script that calls `get_last_checkpoint` would otherwise find a checkpoint of this very run, if
    all workers restart before Tesón has saved anything."""
    from transformers.trainer_utils import get_last_checkpoint

    place = "-".join(map(str, current.runner().script.position.place()))
    note = pathlib.Path(process.worker().settings["run_dir"], "trainer", f"start-{place}")
    is_noted = note.exists()
    if is_noted:
        wanted = os.fsdecode(note.read_bytes())
    elif wanted is True:
        wanted = get_last_checkpoint(args.output_dir)  # type: ignore[no-untyped-call]
        if not wanted:
            return True  # The Trainer will raise its own error.

    if wanted and not os.path.isdir(wanted):
        raise Refusal(
            f"the training starts from '{wanted}', which is not there; restore it, or name "
            "another checkpoint and give --start-anew"
        )
    if wanted and not args.save_only_model and not any(pathlib.Path(wanted).glob("optimizer*")):
        raise Refusal(
            f"the script resumes from '{wanted}', which has no optimizer state, so the optimizer "
            "and the schedule would start again. Resume the run that wrote it with its --run-dir, "
            "load only the weights with from_pretrained(), or use another output_dir"
        )
    if not is_noted:
        with replacing(note, is_shared=True) as file:
            file.write(os.fsencode(wanted or ""))
    return wanted or None


def check_best_model(trainer: Trainer, is_final: bool) -> None:
    """Raises Refusal if `load_best_model_at_end` would deliver the last model instead."""
    best = trainer.state.best_model_checkpoint
    if not trainer.args.load_best_model_at_end or not best or os.path.isdir(best):
        return
    # After a rollback, the best checkpoint may be gone because a later, better checkpoint has
    # displaced it. The repeated steps will find the better checkpoint again.
    if is_final or not any(pathlib.Path(best).parent.glob("checkpoint-*")):
        if not current.runner().workers.replayed_step:
            raise Refusal(
                f"the best model so far, '{best}', is gone, and Tesón's checkpoints do not have "
                "it. Restore that folder, and keep output_dir on storage that outlives the job"
            )
