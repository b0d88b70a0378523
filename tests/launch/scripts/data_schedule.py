"""A callback lets the collator show more features after each step. The argument is num_workers."""

import sys

import torch
import transformers
from tiny_trainer import make

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.


class Masking:
    shown = 1

    def __call__(self, rows):
        batch = torch.utils.data.default_collate(rows)
        batch["x"][:, self.shown :] = 0
        return transformers.BatchEncoding(batch)


class Schedule(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        masking.shown = 1 + state.global_step


masking = Masking()
settings = {"gradient_accumulation_steps": 2, "dataloader_num_workers": int(sys.argv[1])}
trainer = make([Schedule()], save_strategy="no", **settings)
trainer.data_collator = masking
trainer.train()
