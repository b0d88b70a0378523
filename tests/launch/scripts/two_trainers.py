"""Two Trainers in a row, whose callbacks change the model and keep state in their own objects."""

import dataclasses
import json
import pathlib
import sys

import torch
import transformers

out = pathlib.Path(sys.argv[1])
transformers.set_seed(0)
rows = [{"input_ids": torch.randn(1 + i % 3).repeat(6)[: 3 + i % 3]} for i in range(16)]


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)
        self.temperature = self.scale = 1.0

    def forward(self, input_ids, return_loss=True):
        scaled = super().forward(input_ids) * self.temperature * self.scale
        return {"loss": (scaled - input_ids.sum(1, keepdim=True)).square().mean()}


@dataclasses.dataclass
class Average:
    weight: float = 0.0


class Curriculum(transformers.TrainerCallback):
    def __init__(self):
        self.average = Average()

    def on_epoch_begin(self, args, state, control, model, **_):
        model.temperature = 1 / (1 + state.epoch)

    def on_step_end(self, args, state, control, model, **_):
        self.average.weight = 0.9 * self.average.weight + 0.1 * model.weight.sum().item()

    def on_evaluate(self, args, state, control, model, **_):
        model.scale *= 0.9
        with torch.no_grad():
            model.bias.zero_()


class Subclass(transformers.Trainer):
    def train(self, **keywords):
        return super().train(**keywords).metrics


def collate(samples):
    return {"input_ids": torch.stack([each["input_ids"][:3] for each in samples])}


results = []
for number, epochs in enumerate((1, 3)):
    arguments = transformers.TrainingArguments(
        out / str(number),
        use_cpu=True,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=epochs,
        learning_rate=0.05,
        train_sampling_strategy="group_by_length",
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        load_best_model_at_end=True,
    )
    curriculum = Curriculum()
    trainer = Subclass(Model(), arguments, collate, rows, rows[:4], callbacks=[curriculum])
    results.append((trainer.model, trainer.train()["train_loss"], curriculum.average.weight))
last = {"loss": results[1][1], "average": results[1][2], "first_loss": results[0][1]}
weights = {f"weight_{i}": model.weight.sum().item() for i, (model, *_) in enumerate(results)}
(out / "result.json").write_text(json.dumps(last | weights))
