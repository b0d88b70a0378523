"""trainer.py FEATURE...: an ordinary Trainer script on a tiny Llama."""

import sys

import torch
import transformers
from llama import PrintLoss, llama

has = set(sys.argv[1:])
length = 512 if "long" in has else 32


def row(index):
    generator = torch.Generator().manual_seed(index)
    ids = torch.randint(2, 64, (length,), generator=generator)
    used = int(torch.randint(length // 2, length + 1, (), generator=generator))
    if "ragged" in has:
        ids = ids[:used]
    mask = torch.arange(len(ids)) < (used if "padded" in has else len(ids))
    return dict(input_ids=ids, attention_mask=mask.long(), labels=ids.masked_fill(~mask, -100))


model = llama(attn_implementation="flex_attention" if "flex" in has else "sdpa")
model.config.use_cache = False
if "lora" in has:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(r=8, task_type="CAUSAL_LM"))
arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=1 if "ragged" in has else 2,
    gradient_accumulation_steps=4,
    max_steps=12,
    learning_rate=1e-3,
    bf16=True,
    torch_compile="compile" in has,
    gradient_checkpointing="checkpointing" in has,
    use_liger_kernel="liger" in has,
    torch_empty_cache_steps=1 if "empty_cache" in has else None,
    logging_steps=1,
    save_strategy="no",
    disable_tqdm=True,
    report_to=[],
)
rows = [row(index) for index in range(96)]
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[PrintLoss]).train()
assert next(model.parameters()).is_cuda
