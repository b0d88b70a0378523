"""following_samplers.py weighted|mixing: a Trainer whose sampler follows the training."""

import sys

import torch
import transformers


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        seen.extend(labels.tolist())
        return {"loss": (super().forward(x)[:, 0] - labels / 24).square().mean()}


class Mix:
    """Draws each batch from one half of the data, by the present shares."""

    def __init__(self):
        self.shares = torch.tensor([0.5, 0.5])
        self.generator = torch.Generator().manual_seed(3)

    def __len__(self):
        return 12

    def __iter__(self):
        for _ in range(len(self)):
            half = torch.multinomial(self.shares, 1, generator=self.generator).item()
            yield (12 * half + torch.randint(12, (2,), generator=self.generator)).tolist()


class Steer(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        weighted.weights[state.global_step % 24] *= 30
        share = 0.98 if state.global_step % 2 else 0.02
        mix.shares = torch.tensor([share, 1 - share])


class Following(transformers.Trainer):
    def get_train_dataloader(self):
        ways = {
            "weighted": {"sampler": weighted, "batch_size": 2},
            "mixing": {"batch_sampler": mix},
        }
        return self.accelerator.prepare(torch.utils.data.DataLoader(rows, **ways[sys.argv[1]]))


torch.manual_seed(0)
seen = []
rows = [{"x": torch.randn(4), "labels": index} for index in range(24)]
generator = torch.Generator().manual_seed(5)
weighted = torch.utils.data.WeightedRandomSampler(torch.ones(24), 24, generator=generator)
mix = Mix()
arguments = transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=15, gradient_accumulation_steps=2, save_strategy="no"
)
Following(Net(4, 1), arguments, train_dataset=rows, callbacks=[Steer()]).train()
print("RESULT", seen)
