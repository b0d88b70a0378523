"""llama_8b.py DTYPE TOKENS [fsdp]: trains Llama 3 8B on hollow memory, and measures each step."""

import sys
import time

import stand_ins
import torch
import transformers as hf

from teson.launch.state.registry import StateRegistry

stand_ins.no_replacement()
StateRegistry.weights_sha256 = lambda _: "0" * 64  # It would hash 16 GB of zeros.


class Peaks(hf.TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        peaks = torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved()
        print("PEAK", state.global_step, *(round(each / 1e9, 2) for each in peaks))
        counts = stand_ins.counts()
        seconds, self.began = time.process_time() - self.began, time.process_time()
        print(f"COUNTS launches={counts[0]} syncs={counts[1]} host_s={seconds:.2f}", end=" ")
        print(*(f"{name}={count}" for name, count in stand_ins.tally.items()))
        stand_ins.tally.clear()
        counts[:] = [0] * len(counts)

    def on_train_begin(self, *_, **__):
        self.began = time.process_time()
        torch.cuda.reset_peak_memory_stats()


config = hf.LlamaConfig(vocab_size=128256, intermediate_size=14336, num_key_value_heads=8)
with torch.device("cuda"):
    model = hf.AutoModelForCausalLM.from_config(config, dtype=getattr(torch, sys.argv[1]))
model.activation_checkpointing_enable()
options = dict(per_device_train_batch_size=1, save_strategy="no", disable_tqdm=True)
options["fsdp"] = "fsdp" in sys.argv or None
# The census reads tensors around steps 1, 2, 4 and so on, so the sixth is the first ordinary one.
steps = 6 if "fsdp" in sys.argv else 5
arguments = hf.TrainingArguments("out", bf16=True, max_steps=steps, **options)
ids = torch.arange(int(sys.argv[2]))
data = [dict(input_ids=ids, labels=ids)] * 1024
hf.Trainer(model, arguments, train_dataset=data, callbacks=[Peaks]).train()
