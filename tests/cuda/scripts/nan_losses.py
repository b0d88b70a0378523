"""nan_losses.py FOLDER: a Trainer whose samples are their own losses, with finite gradients."""

import math
import sys

import torch
import transformers as hf


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": 0 * self.weight.sum() + x.sum()}


options = dict(per_device_train_batch_size=1, gradient_accumulation_steps=4, num_train_epochs=1)
options |= dict(train_sampling_strategy="sequential", logging_steps=1, save_strategy="no")
data = [{"x": float(x)} for x in (1, 2, 3, 4, 5, math.nan, 7, 8, 9, 10, 11, math.inf)]
arguments = hf.TrainingArguments(sys.argv[1], disable_tqdm=True, **options)
trainer = hf.Trainer(Model(1, 1), arguments, train_dataset=data)
trainer.remove_callback(hf.PrinterCallback)
trainer.train()
print("LOSSES", [line["loss"] for line in trainer.state.log_history[:-1]])
