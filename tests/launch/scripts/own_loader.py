"""own_loader.py trainer|loop [forwarding] [thawing]: trains on a subclass of DataLoader.

An epoch has five steps of two microbatches.
"""

import sys

import torch
import transformers
from torch.utils.data import DataLoader

import teson


class Growing(DataLoader):
    """Only an epoch's last batches show this `__iter__`, and its count of the epochs."""

    def __init__(self, rows):
        super().__init__(rows, batch_size=4)
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        for number, batch in enumerate(super().__iter__()):
            yield {"x": batch["x"] * (1 + self.epoch * (number >= 8))}


class Forwarding(DataLoader):
    def __init__(self, rows):
        super().__init__(rows, batch_size=4)

    def __getattr__(self, name):
        return getattr(self.dataset, name)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x.sin()).square().mean()}

    def train(self, mode=True):
        self.bias.requires_grad_(True)
        return super().train(mode)


class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        return make_loader(self.train_dataset)


torch.manual_seed(0)
make_loader = Forwarding if "forwarding" in sys.argv else Growing
rows = [{"x": each} for each in torch.randn(40, 8)]
model = Model(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model.bias.requires_grad_("thawing" not in sys.argv)
if "trainer" in sys.argv:
    options = {"use_cpu": True, "save_strategy": "no", "report_to": "none"}
    arguments = transformers.TrainingArguments(
        "out", max_steps=15, gradient_accumulation_steps=2, **options
    )
    Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None)).train()
else:
    job = teson.join()
    job.keep(model=model, optimizer=optimizer)
    loader = make_loader(rows)
    for _ in job.steps(range(3)):
        for batches in job.steps(job.batched(loader, 2)):
            job.accumulate(lambda batch: model(**batch)["loss"].backward(), batches)
            optimizer.step()
            optimizer.zero_grad()
print("WEIGHT", model.weight.sum().item(), model.bias.sum().item())
