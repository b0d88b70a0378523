"""An ordinary Trainer script, which reports its losses and the torch that it ran on."""

import json

import torch
import transformers as hf

torch.manual_seed(0)
shape = dict(vocab_size=64, hidden_size=32, intermediate_size=64, num_attention_heads=2)
model = hf.LlamaForCausalLM(hf.LlamaConfig(**shape, num_hidden_layers=2))
rows = [torch.arange(start, start + 16) % 64 for start in range(64)]
arguments = hf.TrainingArguments(
    "out",
    max_steps=6,
    learning_rate=1e-2,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    logging_steps=1,
    save_strategy="no",
    disable_tqdm=True,
)
data = [{"input_ids": row, "labels": row} for row in rows]
trainer = hf.Trainer(model, arguments, train_dataset=data)
trainer.train()
losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
result = {"torch": torch.__version__, "device": model.device.type, "losses": losses}
print("RESULT", json.dumps(result))
