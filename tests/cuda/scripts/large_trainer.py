"""large_trainer.py MODEL DTYPE TOKENS [fsdp] [checkpointing]

Trains a model of a few billion parameters on hollow memory, and prints each step's peak.
"""

import sys

import torch
import transformers as hf

CONFIGS = {
    "gemma": lambda: hf.GemmaConfig(
        hidden_size=2048, intermediate_size=16384, num_attention_heads=8, num_key_value_heads=1
    ),
    "mistral": hf.MistralConfig,
    "phi": hf.Phi3Config,
    "stablelm": hf.StableLmConfig,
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
