"""For torchrun: sixteen steps of a Trainer that saves only after the second."""

import os
import time

import exact
import torch
import transformers


class Fault(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if "DIES_IN_STEP" in os.environ:
            time.sleep(1)  # for the snapshots
        exact.die_if_asked(state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step == 2


model = exact.Model()
arguments = transformers.TrainingArguments(
    "snapshot-out",
    use_cpu=True,
    ddp_backend="gloo",
    per_device_train_batch_size=2,
    max_steps=16,
    save_steps=100,
    lr_scheduler_type="constant",
    max_grad_norm=0,
    report_to="none",
)
trainer = transformers.Trainer(
    model,
    arguments,
    train_dataset=[{"rows": row} for row in exact.ROWS],
    optimizers=(exact.optimizer_for(model), None),
    callbacks=[Fault()],
)
trainer.train()
if trainer.is_world_process_zero():
    exact.write_result(model)
torch.distributed.barrier()
torch.distributed.destroy_process_group()
