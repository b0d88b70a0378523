"""step_counts.py llama|experts|norms MICROBATCHES: prints what an ordinary step of a Trainer costs.

Each count is the least of the steps 10 to 15, since others have more checks."""

import json
import sys

import stand_ins
import torch
import transformers as hf
from torch.optim.optimizer import register_optimizer_step_post_hook

from teson.launch.tensor import shard_group

NAMES = "launches", "syncs", "to_host", "to_host_bytes", "to_device"
kind, microbatches = sys.argv[1], int(sys.argv[2])
_teson_steps = []  # The name hides it from the census.


class Normed(torch.nn.Sequential):
    def forward(self, input_ids, labels):
        return {"loss": (super().forward(input_ids.float()) - labels).square().mean()}


def make_model():
    if kind == "norms":
        layers = (x for _ in range(8) for x in (torch.nn.Linear(16, 16), torch.nn.BatchNorm1d(16)))
        return Normed(*layers)
    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 4}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = hf.LlamaConfig(**sizes) if kind == "llama" else hf.MixtralConfig(**sizes)
    return hf.AutoModelForCausalLM.from_config(config)


def buffer_for(size, device, allocate=shard_group.buffer_for):
    stand_ins.tally()["gathered_bytes"] += size
    return allocate(size, device)


def exchange_requests(*arguments, exchange=shard_group.ShardGroup._exchange_requests):
    stand_ins.tally()["barriers"] += 1
    return exchange(*arguments)


def note_step(*_):
    counts = stand_ins.counts()
    tallied = {name: stand_ins.tally()[name] for name in ("gathered_bytes", "barriers")}
    _teson_steps.append(dict(zip(NAMES, counts)) | tallied)
    counts[:] = [0] * len(counts)
    stand_ins.tally().clear()


shard_group.buffer_for = buffer_for
shard_group.ShardGroup._exchange_requests = exchange_requests
register_optimizer_step_post_hook(note_step)
torch.manual_seed(0)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (256, 16))]
options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": microbatches}
arguments = hf.TrainingArguments("out", max_steps=16, save_strategy="no", **options)
model = make_model()
hf.Trainer(model, arguments, train_dataset=rows).train()
least = {name: min(step[name] for step in _teson_steps[9:15]) for name in _teson_steps[0]}
print("COUNTS", json.dumps(least | {"model_bytes": sum(x.nbytes for x in model.parameters())}))
