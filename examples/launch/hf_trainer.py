"""An ordinary Trainer script that teaches a tiny Llama to count. It downloads nothing.

teson launch --replicas 2 --torchrun-ranks 2 hf_trainer.py
"""

import torch
from transformers import AutoConfig, AutoModelForCausalLM, Trainer, TrainingArguments

torch.manual_seed(0)
config = AutoConfig.for_model(
    "llama",
    vocab_size=64,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=2,
    num_attention_heads=2,
)
model = AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
rows = [torch.arange(start, start + 16) % 64 for start in range(256)]
data = [{"input_ids": row, "labels": row} for row in rows]
arguments = TrainingArguments(
    "runs/counting", max_steps=60, learning_rate=1e-2, logging_steps=20, disable_tqdm=True
)
Trainer(model, arguments, train_dataset=data).train()
