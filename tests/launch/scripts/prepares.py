"""Rank 0 prepares data unless its folder exists. The first worker that does so dies halfway."""

import os
import pathlib
import shutil
import signal

import torch

import teson

if int(os.environ.get("RANK", 0)) == 0:
    if os.path.exists("source.txt"):
        shutil.copy("source.txt", "converted.txt")
        os.unlink("source.txt")
    if not os.path.exists("data"):
        os.makedirs("data")
        torch.save(torch.ones(2), "data/row.pt")
        with open("data/rows.txt", "w") as rows, open("older.txt", "a"):
            print("first", file=rows, flush=True)
            if pathlib.Path("die").read_text():  # No journal sees a truncation.
                os.truncate("die", 0)
                os.kill(os.getpid(), signal.SIGKILL)
            print("second", file=rows)

job, model = teson.join(), torch.nn.Linear(2, 1)
job.keep(model=model)
for _ in job.steps(range(2)):
    job.accumulate(lambda row: model(row).sum().backward(), [torch.load("data/row.pt")] * 2)
