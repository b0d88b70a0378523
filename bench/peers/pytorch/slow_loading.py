"""slow_loading.py FOLDER STEPS SECONDS LOADER_WORKERS: a Trainer whose data is slow to load.

Loading a microbatch sleeps for SECONDS, and so does computing it, as if each worker had cores and
a GPU of its own. FOLDER/loads gets a byte for each sample loaded, and FOLDER/step the median step.
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import Trainer, TrainingArguments

FOLDER, STEPS, SECONDS = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
BATCH = 8
WARM_STEPS = 3
TALLY = os.open(FOLDER / "loads", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


class Rows(torch.utils.data.Dataset[dict[str, Any]]):
    def __len__(self) -> int:
        return 40_000

    def __getitem__(self, index: int) -> dict[str, Any]:
        time.sleep(SECONDS / BATCH)
        os.write(TALLY, b".")
        return {"features": torch.full((3,), index / len(self)), "labels": index % 2}


class Classifier(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)

    def forward(self, features: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(SECONDS)
        return {"loss": torch.nn.functional.cross_entropy(self.linear(features), labels)}


def main() -> None:
    ends: list[float] = []
    register_optimizer_step_post_hook(lambda *_: ends.append(time.monotonic()))
    arguments = TrainingArguments(
        str(FOLDER / "out"),
        max_steps=WARM_STEPS + STEPS,
        per_device_train_batch_size=BATCH,
        dataloader_num_workers=int(sys.argv[4]),
        use_cpu=True,
        save_strategy="no",
        report_to="none",
    )
    trainer = Trainer(Classifier(), arguments, train_dataset=Rows())
    trainer.train()
    steps = [after - before for before, after in zip(ends[WARM_STEPS - 1 :], ends[WARM_STEPS:])]
    if trainer.is_world_process_zero():
        (FOLDER / "step").write_text(str(statistics.median(steps)))


if __name__ == "__main__":
    main()
