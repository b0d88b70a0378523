"""Evaluates 140 batches before and after a training, and draws a number in each batch."""

import weakref

import torch
from tiny_trainer import Net, make

made = []  # A WeakSet would change within items, and such changes are undone.
counts = []  # how many batches were in memory as each batch was made


def collate(rows):
    batch = torch.utils.data.default_collate(rows)
    made.append(weakref.ref(batch["x"]))
    counts.append(sum(each() is not None for each in made))
    return batch


def forward(self, x, labels):
    loss = torch.nn.Sequential.forward(self, x).square().mean()
    return {"loss": loss, "logits": torch.randint(1000, labels.shape)}


def weighted_sum(prediction):
    return {"drawn": int(prediction.predictions @ range(140))}


Net.forward = forward
trainer = make(per_device_eval_batch_size=1, gradient_accumulation_steps=2, max_steps=4)
trainer.args.save_strategy = "no"
trainer.data_collator = collate
trainer.compute_metrics = weighted_sum
rows = (trainer.train_dataset * 2)[:140]
drawn = [trainer.evaluate(rows)["eval_drawn"] for _ in range(2)]
trainer.train()
drawn.append(trainer.evaluate(rows)["eval_drawn"])
print("RESULT", drawn)
print("HELD", max(counts))
