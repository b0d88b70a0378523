"""Schedules, and the settings of docs/guides/running.md, against their originals."""

import json
import math

import pytest
from preparing import job, need, says, teson

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

torch, transformers = need("torch"), need("transformers")
package = need("teson")
PEAK = 3e-4


def rates(case, name, steps, **optimizer):
    """Also returns what the run said."""
    settings = {f"optimizer.{key}": value for key, value in optimizer.items()}
    settings |= {"optimizer.learning_rate": PEAK, "batch.sequence_length": 8, "train.steps": steps}
    done = teson(case, "train", job(case, settings), "--run-dir", name)
    lines = (case.folder / name / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line)["learning_rate"] for line in lines], done.stderr


def rates_of_transformers(name, steps, warmup):
    optimizer = torch.optim.SGD([torch.zeros(1)], PEAK)
    scheduler = transformers.get_scheduler(name, optimizer, warmup, steps)
    found = []
    for _ in range(steps):
        found += scheduler.get_last_lr()
        optimizer.step()
        scheduler.step()
    return found


def test_linear_and_constant_equal_those_of_transformers(case):
    for theirs, steps, warmup in [
        ("linear", 13, 0),
        ("linear", 13, 3),
        ("linear", 3, 3),
        ("constant", 3, 0),
        ("constant_with_warmup", 9, 7),
    ]:
        name, ours = f"{theirs}-{steps}-{warmup}", theirs.split("_")[0]
        found, said = rates(case, name, steps, schedule=ours, warmup_steps=warmup)
        assert found == rates_of_transformers(theirs, steps, warmup), (name, found)
        assert "no effect" not in said, said


def test_keys_of_other_schedules_are_named_and_not_applied(case):
    for name in ("linear", "constant"):
        found, said = rates(case, name, 5, schedule=name, decay_steps=2, min_ratio=0.1)
        assert found == rates_of_transformers(name, 5, 0), found
        says(said, "optimizer.decay_steps and optimizer.min_ratio have no effect")


def test_the_settings_for_nanogpt_give_its_rates(case):
    warmup_iters, lr_decay_iters, min_lr = 3, 10, 5e-5

    def expected(it):
        if it < warmup_iters:
            return PEAK * (it + 1) / (warmup_iters + 1)
        done = min(1, (it - warmup_iters) / (lr_decay_iters - warmup_iters))
        return min_lr + (PEAK - min_lr) * (1 + math.cos(math.pi * done)) / 2

    keys = {"warmup_steps": warmup_iters + 1, "decay_steps": lr_decay_iters - warmup_iters}
    found, _ = rates(case, "run", 13, min_ratio=min_lr / PEAK, **keys)
    torch.testing.assert_close(found, [expected(it) for it in range(13)], rtol=1e-12, atol=0)


class Regression(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
        self.load_state_dict({"weight": torch.ones(1, 4), "bias": torch.zeros(1)})

    def forward(self, x, y):
        return {"loss": (super().forward(x) - y).square().mean()}


def whole_batch(step, lane, microbatch):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
    return {"x": x, "y": x[:, :1].square()}


def test_the_settings_for_trainer_give_its_losses(case):
    need("accelerate")
    batch = whole_batch(0, 0, 0)
    arguments = transformers.TrainingArguments(
        case.folder, max_steps=12, warmup_steps=3, learning_rate=0.3, logging_steps=1, use_cpu=True
    )
    samples = [{"x": x, "y": y} for x, y in zip(batch["x"], batch["y"])]
    trainer = transformers.Trainer(Regression(), arguments, train_dataset=samples)
    trainer.train()
    keys = {"schedule": "linear", "warmup_steps": 3, "beta2": 0.999, "weight_decay": 0}
    lines = []
    package.train(
        f"{job(case, {f'optimizer.{key}': value for key, value in keys.items()})}",
        {"data.function": f"{__file__}:whole_batch"},
        model=f"{__file__}:Regression",
        steps=12,
        learning_rate=0.3,
        on_step=lines.append,
        debug=True,
    )
    torch.testing.assert_close(
        [(line["loss"], line["learning_rate"]) for line in lines],
        [(line["loss"], line["learning_rate"]) for line in trainer.state.log_history[:12]],
        rtol=1e-4,  # AdamW's kernel rounds 1 - beta2 to fp32
        atol=0,
    )
