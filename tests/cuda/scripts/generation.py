"""Generates 12 tokens on a GPU with room, and on one that is nearly full.

Prints the tokens, and how many bytes of weights this worker has received for them."""

from unittest import mock

import stand_ins  # noqa: F401
import torch
import transformers

import teson
from teson.launch.tensor import shard_group

job = teson.join()
torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
config = transformers.LlamaConfig(vocab_size=64, num_hidden_layers=4, eos_token_id=None, **sizes)
model = job.shard(transformers.LlamaForCausalLM(config).to(job.device))
job.keep(model=model)
capacity = torch.cuda.get_device_properties(job.device).total_memory


def generate(share):
    size = max(int(share * capacity) - torch.cuda.memory_allocated(), 0)
    ballast = torch.empty(size, dtype=torch.uint8, device=job.device)
    with mock.patch.object(shard_group, "buffer_for", wraps=shard_group.buffer_for) as gather:
        prompt = torch.tensor([[3, 4, 5]], device=job.device)
        tokens = model.generate(prompt, max_new_tokens=12, do_sample=False).tolist()
    del ballast
    return tokens, sum(call.args[0] for call in gather.call_args_list)


print("MODEL", sum(each.nbytes for each in model.parameters()))
for share in (0.0, 0.8):
    for tokens, size in job.map(generate, [share, share]):
        print(f"TOKENS {tokens}\nGATHERED {share} {size}")
