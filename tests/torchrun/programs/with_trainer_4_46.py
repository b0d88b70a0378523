"""with_trainer_4_46.py [CHECKPOINT] runs an old Trainer for 25 steps, and saves every tenth."""

import os
import sys

import shims
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # Its random state holds NumPy arrays.
shims.cuda_to_cpu()
shims.kill_at_step(13)
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=1, n_head=2))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (480, 16))]
arguments = TrainingArguments(
    "out", max_steps=25, save_steps=10, use_cpu=True, ddp_backend="gloo", report_to=[]
)
Trainer(model, arguments, train_dataset=rows).train(*sys.argv[1:])
