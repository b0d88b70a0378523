"""public_model.py LIBRARY:NAME: three steps of another project's model, with its own loss."""

import sys

import torch
from torch.nn import functional

import teson

library, name = sys.argv[1].split(":")
job = teson.join()
torch.manual_seed(0)


def images(size):
    return torch.randn(2, 3, size, size)


if library in ("torchvision", "segmentation"):
    import torchvision

    backbone = {"weights_backbone": None} if library == "segmentation" else {}
    model = torchvision.models.get_model(name, num_classes=10, **backbone)
    labels = (2, 224, 224) if library == "segmentation" else (2,)
    batches = [(images(224), torch.randint(10, labels)) for _ in range(6)]
elif library == "timm":
    import timm

    model = timm.create_model(name, num_classes=10)
    size = model.pretrained_cfg["input_size"][-1]
    batches = [(images(size), torch.randint(10, (2,))) for _ in range(6)]
else:
    import transformers

    shape = dict(hidden_size=128, num_hidden_layers=2, num_attention_heads=2)
    shape |= dict(intermediate_size=256, vocab_size=64, pad_token_id=0)
    if library == "ctc":
        config = transformers.AutoConfig.for_model(name, **shape, layerdrop=0, mask_time_prob=0)
        model = transformers.AutoModelForCTC.from_config(config)
        batches = [(torch.randn(2, 8000), torch.randint(1, 64, (2, 5))) for _ in range(6)]
    else:
        config = transformers.AutoConfig.for_model(name, **shape, num_key_value_heads=2)
        model = transformers.AutoModelForCausalLM.from_config(config)
        batches = [(ids, ids) for ids in torch.randint(2, 64, (6, 2, 32))]
model = job.shard(model.to(job.device).train())
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
job.keep(model=model, optimizer=optimizer)


def train(batch):
    inputs, labels = (each.to(job.device) for each in batch)
    before = torch.cuda.get_rng_state()
    if library in ("ctc", "transformers"):
        loss = model(inputs, labels=labels).loss
    else:
        output = model(inputs)
        loss = functional.cross_entropy(
            output["out"] if isinstance(output, dict) else output, labels
        )
    loss.backward()
    return loss.item(), not torch.equal(before, torch.cuda.get_rng_state())


for step in job.steps(range(3)):
    losses, are_random = zip(*job.accumulate(train, batches[2 * step : 2 * step + 2]))
    optimizer.step()
    optimizer.zero_grad()
    print("LOSS", step, sum(losses), "with dropout" if any(are_random) else "")
