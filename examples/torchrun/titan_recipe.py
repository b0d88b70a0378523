"""Turns a recipe of torchtitan 0.5 into one for a torchft group. Run it from this folder:

    teson torchrun --replicas 4 --nproc-per-node 8 -m torchtitan.train \
        --module titan_recipe --config llama3_8b

All groups need the same output folder on a shared file system, for when all of them fail.
"""

import dataclasses
import os
from typing import Any

from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.config import FaultTolerance
from torchtitan.experiments.torchft.optimizer import TorchFTOptim, TorchFTOptimizersContainer
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.trainer import Trainer
from torchtitan_recipes.models import llama3


def fields_of(config: Any) -> dict[str, Any]:
    return {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}


def as_group(plain: Trainer.Config, save_every: int) -> FaultTolerantTrainer.Config:
    optimizer = TorchFTOptimizersContainer.Config(**fields_of(plain.optim.optimizer))
    changes = {
        "optim": TorchFTOptim.Config(**fields_of(plain.optim) | {"optimizer": optimizer}),
        "checkpointer": TorchFTCheckpointManager.Config(interval=save_every),
        "fault_tolerance": FaultTolerance(
            enable=True,
            replica_id=int(os.environ["REPLICA_GROUP_ID"]),
            group_size=int(os.environ["NUM_REPLICA_GROUPS"]),
            # The default of 10 s is too short: the other groups wait this long for one that heals.
            process_group_timeout_ms=60_000,
            timeout_ms=90_000,
            # Otherwise a group exports its state during its forward pass, which FSDP cannot bear.
            use_async_quorum=False,
        ),
    }
    return FaultTolerantTrainer.Config(**fields_of(plain) | changes)


def llama3_8b() -> FaultTolerantTrainer.Config:
    return as_group(llama3.llama3_8b(), save_every=500)
