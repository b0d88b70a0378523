"""`python -m teson.tiny_trainer FOLDER`: the Trainer that `teson devices --test` launches."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import torch

hf: Any = importlib.import_module("transformers")


def main(folder: str) -> None:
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


if __name__ == "__main__":
    main(sys.argv[1])
