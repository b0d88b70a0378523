"""Trains one layer with each `optim` of Trainer from torch or bitsandbytes, under a scaler."""

import re

import stand_ins
import torch
import transformers as hf

import teson

stand_ins.bitsandbytes()
OURS = r"(paged_)?(adamw|lion|rmsprop|ademamix|sgd|adagrad|adafactor)"
OURS += r"(_torch|_torch_fused|(_bnb)?(_\d+bit)?)"
names = [each.value for each in hf.training_args.OptimizerNames if re.fullmatch(OURS, each.value)]
job = teson.join()
torch.manual_seed(0)
layers = {name: torch.nn.Linear(128, 128, bias=False) for name in names}
model = job.shard(torch.nn.ModuleDict(layers).to(job.device))
optimizers, scaler, sent = {}, torch.GradScaler(), {}
for name in names:
    cls, options = hf.Trainer.get_optimizer_cls_and_kwargs(hf.TrainingArguments("out", optim=name))
    optimizers[name] = cls(model[name].parameters(), **options)
job.keep(model=model, optimizers=optimizers, scaler=scaler)


def train(batch):
    scaler.scale(
        sum(each(batch.to(job.device)).sin().mean() for each in layers.values())
    ).backward()


for step in job.steps(range(8)):
    job.accumulate(train, torch.randn(2, 2, 128) * (torch.inf if step == 6 else 1))
    for name, optimizer in optimizers.items():
        before = stand_ins.sent_bytes()
        scaler.step(optimizer)
        sent[name] = stand_ins.sent_bytes() - before
    scaler.update()
    model.zero_grad()
assert scaler.get_scale() == 2**15 and all(each.isfinite().all() for each in model.parameters())
assert max(sent["adamw_8bit"], sent["adamw_torch"]) < 128 * 128, sent
print(len(names), "optimizers:", *names)
