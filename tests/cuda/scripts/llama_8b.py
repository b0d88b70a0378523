"""llama_8b.py DTYPE TOKENS [fsdp] [chunked] [activations] [layers=N] [accumulation=N] [steps=N]
[trace=FILE]

Trains Llama 3 8B on hollow memory, and measures each step.
"""

import json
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
        print(f"COUNTS launches={counts[0]} syncs={counts[1]} host_s={seconds:.3f}", end=" ")
        print(*(f"{name}={count}" for name, count in stand_ins.tally().items()))
        stand_ins.tally().clear()
        counts[:] = [0] * len(counts)

    def on_train_begin(self, *_, **__):
        self.began = time.process_time()
        torch.cuda.reset_peak_memory_stats()
        if "trace" in given:  # It starts here, since FSDP2 has had the whole model on its GPU.
            torch.cuda.synchronize()
            torch.cuda.empty_cache()
            events.extend(
                (block["address"], block["requested_size"], segment["stream"])
                for segment in torch.cuda.memory_snapshot()
                for block in segment["blocks"]
                if block["state"] != "inactive"
            )
            torch.cuda.memory._record_memory_history(context=None)


given = dict(each.split("=") for each in sys.argv[3:] if "=" in each)
events = []
if "activations" in sys.argv:

    def measuring(step, backward=torch.Tensor.backward):
        def training_step(*arguments, **keywords):
            def print_and_go_on(*arguments, **keywords):
                print("ACTIVATIONS", torch.cuda.memory_allocated() - before)
                backward(*arguments, **keywords)

            before, torch.Tensor.backward = torch.cuda.memory_allocated(), print_and_go_on
            return step(*arguments, **keywords)

        return training_step

    hf.Trainer.training_step = measuring(hf.Trainer.training_step)
if "chunked" in sys.argv:  # This gives a peer the loss that Tesón has by default.
    from teson.launch.integrations.transformers import causal_loss

    causal_loss.adapt()
config = hf.LlamaConfig(vocab_size=128256, intermediate_size=14336, num_key_value_heads=8)
config.num_hidden_layers = int(given.get("layers", 32))
with torch.device("cuda"):
    model = hf.AutoModelForCausalLM.from_config(config, dtype=getattr(torch, sys.argv[1]))
model.activation_checkpointing_enable()
if int(sys.argv[2]) >= 1 << 17:  # Hollow positions are zeros, and would look like packed sequences.
    hf.models.llama.modeling_llama.create_causal_mask = lambda **_: None
options = dict(per_device_train_batch_size=1, save_strategy="no", disable_tqdm=True)
options["fsdp"] = "fsdp" in sys.argv or None
options["gradient_accumulation_steps"] = int(given.get("accumulation", 1))
if options["fsdp"]:  # By default, FSDP2 would accumulate unsharded gradients.
    options["accelerator_config"] = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
# The census reads tensors around steps 1, 2, 4 and so on, so the sixth is the first ordinary one.
steps = int(given.get("steps", 6 if "fsdp" in sys.argv else 5))
arguments = hf.TrainingArguments("out", bf16=True, max_steps=steps, **options)
ids = torch.arange(int(sys.argv[2]))
data = [dict(input_ids=ids, labels=ids)] * 1024
hf.Trainer(model, arguments, train_dataset=data, callbacks=[Peaks]).train()
if "trace" in given:  # for smallest_gpu.py
    signs = {"alloc": 1, "free_completed": -1}
    events += [
        (each["addr"], signs[each["action"]] * each["size"], each["stream"])
        for each in torch.cuda.memory._snapshot()["device_traces"][0]
        if each["action"] in signs
    ]
    with open(given["trace"], "w") as file:
        json.dump(events, file)
