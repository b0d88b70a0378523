"""nan_losses.py FOLDER: a Trainer whose samples are their own losses, with finite gradients."""

import math
import os
import sys

import stand_ins
import torch
import transformers as hf


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": 0 * self.weight.sum() + x.sum()}


def collate(rows, buffer=torch.empty(1).pin_memory()):  # noqa: B008
    """The host must have waited for the GPU since it last filled the buffer."""
    syncs = str(stand_ins.counts()[1])
    assert os.environ.get("SYNCS") != syncs
    os.environ["SYNCS"] = syncs
    return {"x": buffer.fill_(rows[0]["x"])}


options = dict(per_device_train_batch_size=1, gradient_accumulation_steps=4, num_train_epochs=1)
options |= dict(train_sampling_strategy="sequential", logging_steps=1, save_strategy="no")
data = [{"x": float(x)} for x in (1, 2, 3, 4, 5, math.nan, 7, 8, 9, 10, 11, math.inf)]
arguments = hf.TrainingArguments(sys.argv[1], disable_tqdm=True, **options)
trainer = hf.Trainer(Model(1, 1), arguments, collate, train_dataset=data)
trainer.remove_callback(hf.PrinterCallback)
trainer.train()
print("LOSSES", [line["loss"] for line in trainer.state.log_history[:-1]])
