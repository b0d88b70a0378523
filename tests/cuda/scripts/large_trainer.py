"""large_trainer.py MODEL DTYPE TOKENS [fsdp] [checkpointing]

Trains a model of a few billion parameters on hollow memory, and prints each step's peak.
"""

import sys

import torch
import transformers as hf

CONFIGS = {
    "neox": lambda: hf.GPTNeoXConfig(
        vocab_size=50304, hidden_size=2560, intermediate_size=10240, num_attention_heads=32
    ),
    "olmo": lambda: hf.Olmo2Config(
        vocab_size=100352, hidden_size=3072, intermediate_size=8192, num_attention_heads=24
    ),
    "phi": hf.Phi3Config,
    "starcoder": lambda: hf.Starcoder2Config(sliding_window=None),
}


class Peaks(hf.TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        print("PEAK", state.global_step, torch.cuda.max_memory_allocated() / 1e9)


name, dtype, tokens, *flags = sys.argv[1:]
config = CONFIGS[name]()
config.update({"num_hidden_layers": 10, "use_cache": False})
if torch.cuda.is_available():
    import stand_ins

    from teson.launch.state.registry import StateRegistry

    stand_ins.no_replacement()
    StateRegistry.weights_sha256 = lambda _: "0" * 64  # It would hash gigabytes of zeros.
with torch.device("cuda"):
    model = hf.AutoModelForCausalLM.from_config(config, dtype=getattr(torch, dtype))
arguments = hf.TrainingArguments(
    "out",
    bf16=True,
    max_steps=2,
    per_device_train_batch_size=1,
    save_strategy="no",
    disable_tqdm=True,
    fsdp="fsdp" in flags or None,
    activation_checkpointing="checkpointing" in flags,
)
ids = torch.arange(int(tokens))
data = [{"input_ids": ids, "labels": ids}] * 64
hf.Trainer(model, arguments, train_dataset=data, callbacks=[Peaks]).train()
