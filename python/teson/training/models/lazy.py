"""Gives lazy modules, such as nn.LazyLinear, their parameters before those are laid out."""

from __future__ import annotations

import torch
from torch.nn.parameter import is_lazy

from teson.common.settings import Settings

from .batches import open_batches
from .task import Task
from .user_code import evaluating


def initialize_lazy(task: Task, settings: Settings) -> None:
    """Does the dry run that PyTorch asks for, with the random numbers that follow the build."""
    if not any(map(is_lazy, (*task.parameters(), *task.buffers()))):
        return
    with torch.random.fork_rng(devices=[]):
        batches = open_batches(settings)
        tokens = torch.zeros((1, settings["batch.sequence_length"] + 1), dtype=torch.int64)
        batch = batches.training(0, 0, 0) if batches else tokens
    with evaluating(task), torch.no_grad():
        task(batch)
    for name, tensor in (*task.module.named_parameters(), *task.module.named_buffers()):
        if is_lazy(tensor):
            raise ValueError(f"a first pass does not initialize {name}; give its module a size")
