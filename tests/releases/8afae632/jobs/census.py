"""census.py JOB_FILE, for `teson launch`: three epochs of four steps. The script has settings, and
state that it does not declare, which format 3 stores."""

import json
import pathlib
import sys

import exact
import torch
from torch.utils.data import DataLoader

import teson


class Collator:
    def __init__(self):
        self.offset = 0

    def __call__(self, rows):
        return torch.stack(rows) + self.offset


job = teson.join()
settings = json.loads(pathlib.Path(sys.argv[1]).read_text())
torch.manual_seed(0)
model = exact.Model()
optimizer = exact.optimizer_for(model)
collator = Collator()
loader = DataLoader(exact.ROWS, 8, shuffle=True, collate_fn=collator)
job.keep(model=model, optimizer=optimizer)
seen = {"batches": 0}

for _ in job.steps(range(3)):
    for batch in job.steps(loader):
        seen["batches"] += 1
        items = [batch + settings["shift"], batch - seen["batches"]]
        job.accumulate(lambda rows: model(rows)["loss"].backward(), items)
        optimizer.step()
        optimizer.zero_grad()
    collator.offset += 1
job.once(lambda: exact.write_result(model))
