"""Samples with augmentation that take $SECONDS_EACH to load, for a model with dropout."""

import itertools
import os
import pathlib
import random
import time

import numpy as np
import torch

CALLS = itertools.count()


def net():
    layers = torch.nn.Linear(8, 32), torch.nn.Dropout(0.3), torch.nn.Linear(32, 1)
    return torch.nn.Sequential(*layers)


def has_starting_child():
    """Whether a prefetching child lives that has not loaded a sample yet."""
    loaders = pathlib.Path(os.environ["LOADS"]).read_text().split()
    for pid in set(pathlib.Path("/proc/thread-self/children").read_text().split()) - set(loaders):
        if "prefetch as m" in pathlib.Path(f"/proc/{pid}/cmdline").read_text():
            return True
    return False


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 4000

    def __getitem__(self, index):
        time.sleep(float(os.environ["SECONDS_EACH"]))
        is_child = "prefetch" in open("/proc/self/cmdline").read()  # noqa: SIM115
        with open(os.environ["LOADS"], "a") as loads:
            print(os.getpid() if is_child else 0, file=loads)
        # On a busy machine, the run could be over before the child has imported torch.
        is_due = float(os.environ["SECONDS_EACH"]) and not is_child and next(CALLS) % 20 == 0
        while is_due and has_starting_child():
            time.sleep(0.5)
        noise = random.random() + np.random.rand()  # noqa: NPY002
        x = torch.randn(8) + index / 4000 + noise
        if is_child and os.environ.get("DIFFERS"):
            x += 1
        return x, x.sum(0, keepdim=True)
