"""Our side of bench_splits.py: the step of parallel.py, as a script for `teson launch`.

split_loop.py CONFIG MICROBATCHES LENGTH STEPS
"""

# transformers is only partly annotated.
# mypy: allow-untyped-calls

from __future__ import annotations

import json
import sys

import torch
import transformers

import teson

config = transformers.LlamaConfig(**json.loads(sys.argv[1]))
microbatches, length, steps = map(int, sys.argv[2:])
job = teson.join()
torch.manual_seed(7)
model = job.shard(transformers.LlamaForCausalLM(config))
adam = torch.optim.AdamW(model.parameters(), 1e-4, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
job.keep(model=model, adam=adam)


def backward(row: torch.Tensor) -> None:
    (model(input_ids=row, labels=row, use_cache=False).loss / microbatches).backward()


for _ in job.steps(range(steps)):
    job.accumulate(
        backward, torch.split(torch.randint(config.vocab_size, (microbatches, length)), 1)
    )
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    adam.step()
    adam.zero_grad()
