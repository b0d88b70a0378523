"""sought_stream.py cursor|shuffled|own|random: trains on a stream, and logs each sample's read.

A line of the file `reads` has the process, and whether that had joined the job.
"""

import os
import random
import sys

import datasets
import tiny_trainer
import torch

from teson.launch import current
from teson.launch.data import seeking

seeking._PUBLISHING_SECONDS = 0
kind = sys.argv[1]
reads = os.open("reads", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def read(row):
    os.write(reads, f"{os.getpid()} {current.has_joined():d}\n".encode())
    x = torch.arange(8.0).mul(row["index"]).sin()
    return {"x": x + (random.random() if kind == "random" else 0), "labels": x.sum()}


class Own(torch.utils.data.IterableDataset):
    def __init__(self):
        self.generator = random.Random(0)
        self.count = 0

    def __iter__(self):
        while True:
            self.count += 1
            yield read({"index": self.count + self.generator.randrange(99)})


rows = datasets.Dataset.from_dict({"index": range(400)}).to_iterable_dataset(4)
if kind == "shuffled":
    rows = rows.shuffle(0, buffer_size=9)
settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 24}
trainer = tiny_trainer.make(**settings, save_strategy="no", logging_steps=24)
trainer.train_dataset = Own() if kind == "own" else rows.map(read, remove_columns="index")
trainer.train()
print("RESULT", [round(each.sum().item(), 4) for each in trainer.model.parameters()])
