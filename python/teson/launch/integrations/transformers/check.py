"""Makes a Trainer evaluate, save and end an epoch in the few steps of `teson launch --check`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from teson.launch.runtime import process

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

_EVENT_STEPS = (2, 7)  # One step precedes the check's restart, and one follows the rejoin.


def prepare_check(trainer: Trainer, run_dir: str) -> None:
    """Makes the trainer evaluate, save and end an epoch early, if a full run would do so at all.

    `output_dir` moves into the check's folder, where no real run looks."""
    from transformers import TrainerCallback

    class CheckCallback(TrainerCallback):  # type: ignore[misc, unused-ignore]
        def on_step_end(
            self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
        ) -> None:
            if state.global_step in _EVENT_STEPS:
                control.should_evaluate |= args.eval_strategy != "no"
                control.should_save |= args.save_strategy != "no"
            if state.global_step == process.CHECKED_EPOCH_STEPS:
                control.should_epoch_stop |= state.epoch < 1 < state.num_train_epochs

    trainer.args.output_dir = f"{run_dir}/output"
    trainer.args.push_to_hub = False
    trainer.add_callback(CheckCallback)
