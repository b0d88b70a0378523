"""Trains a small Llama of transformers, and prints a sum of each weight.

Arguments: the backend of torch.compile, or "none"; then "segments" for several of them."""

import json
import sys

import torch
import transformers

import teson
from teson.launch.integrations import dynamo

backend, *ways = sys.argv[1:]
if "segments" in ways:
    dynamo.SEGMENT_ELEMENTS_MIN = 16_000
job = teson.join()
torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 88, "num_hidden_layers": 2, "head_dim": 8}
config = transformers.LlamaConfig(
    vocab_size=128, num_attention_heads=4, num_key_value_heads=2, **sizes
)
model = job.shard(transformers.LlamaForCausalLM(config))
optimizer = torch.optim.SGD(model.parameters(), 0.3)
job.keep(model=model, optimizer=optimizer)
forward = model if backend == "none" else torch.compile(model, backend=backend, fullgraph=True)


def train(stride):
    tokens = (torch.tensor([[3], [50]]) + stride * torch.arange(12)) % 128
    forward(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()


for step in job.steps(range(3)):
    job.accumulate(train, [step + 1, step + 2])
    optimizer.step()
    optimizer.zero_grad()
print("weights:", json.dumps([each.detach().abs().sum().item() for each in model.parameters()]))
