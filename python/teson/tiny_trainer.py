"""`python -m teson.tiny_trainer FOLDER [JSON]`: the Trainer that `teson devices` launches.

The benchmark gives JSON with the `shape`, `length` and `options`, and reads FOLDER/rank-*.json.
"""

from __future__ import annotations

import importlib
import json
import os
import pathlib
import resource
import sys
import time
from typing import Any

import torch

hf: Any = importlib.import_module("transformers")


class _StepTimer(hf.TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        if args.device.type == "cuda":
            torch.cuda.synchronize()
            peak = torch.cuda.max_memory_allocated()
            torch.cuda.reset_peak_memory_stats()
        with pathlib.Path(args.output_dir, f"rank-{os.getpid()}.json").open("a") as file:
            print(json.dumps([time.monotonic(), peak]), file=file)


def _test(folder: str) -> None:
    hf.set_seed(0)
    shape = dict(vocab_size=512, hidden_size=128, intermediate_size=256, num_attention_heads=2)
    model = hf.LlamaForCausalLM(hf.LlamaConfig(**shape, num_hidden_layers=2))
    padded = [
        dict(input_ids=ids, labels=ids, attention_mask=(torch.arange(64) < 33 + row % 32).long())
        for row, ids in enumerate(torch.randint(512, (96, 64)))
    ]
    batch = dict(per_device_train_batch_size=2, gradient_accumulation_steps=8)
    arguments = hf.TrainingArguments(folder, **batch, max_steps=6, bf16=True, report_to=[])
    hf.Trainer(model, arguments, train_dataset=padded).train()


def _bench(folder: str, shape: dict[str, int], length: int, options: dict[str, Any]) -> None:
    arguments = hf.TrainingArguments(folder, **options, save_strategy="no", report_to=[])
    if not arguments.use_cpu and arguments.device.type != "cuda":
        sys.exit("this Python's torch finds no GPU")
    with arguments.device:
        model = hf.LlamaForCausalLM(hf.LlamaConfig(**shape, use_cache=False))
    ids = torch.arange(length) % shape["vocab_size"]
    data = [dict(input_ids=ids, labels=ids)] * 100_000
    hf.Trainer(model, arguments, train_dataset=data, callbacks=[_StepTimer]).train()


if __name__ == "__main__":
    _bench(sys.argv[1], **json.loads(sys.argv[2])) if sys.argv[2:] else _test(sys.argv[1])
