"""gradient_errors.py teson|fsdp2: prints the relative errors of bf16 gradients against float64."""

import copy
import sys

import torch
import transformers as hf
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard


def gradient_of(model, dtype=None):
    with torch.autocast("cpu", dtype, enabled=bool(dtype)):
        loss = model(ids, labels=ids).loss
    loss.backward()
    return [each.grad for each in model.parameters()]


def under_fsdp2(model):
    """Of the two dtypes in which FSDP2 can reduce, fp32 is the more accurate."""
    for module in (*model.model.layers, model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return [each.full_tensor() for each in gradient_of(model, torch.bfloat16)]


def under_teson(model):
    found = []

    class Keep(hf.TrainerCallback):
        def on_pre_optimizer_step(self, *_, **__):
            found.extend(each.grad.clone() for each in model.parameters())

    options = {"max_steps": 1, "max_grad_norm": 0, "save_strategy": "no", "use_cpu": True}
    arguments = hf.TrainingArguments("out", fsdp=True, bf16=True, **options)
    rows = [{"input_ids": each, "labels": each} for each in ids]
    hf.Trainer(model, arguments, train_dataset=rows, callbacks=[Keep]).train()
    return found


if sys.argv[1] == "fsdp2":
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
for seed in range(4):
    torch.manual_seed(seed)
    sizes = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 176}
    model = hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, num_hidden_layers=4, num_attention_heads=4))
    for each in model.parameters():
        if each.ndim == 1:  # Trained norms are not exactly 1.
            torch.nn.init.normal_(each, 1, 0.1)
    ids = torch.randint(256, (8, 32))
    exact = torch.nn.utils.parameters_to_vector(gradient_of(copy.deepcopy(model).double()))
    compute = under_fsdp2 if sys.argv[1] == "fsdp2" else under_teson
    found = torch.nn.utils.parameters_to_vector(compute(model))
    print("ERROR", float((found - exact).norm() / exact.norm()))
