"""Samples with augmentation that take $SECONDS_EACH to load, for a model with dropout."""

import os
import random
import time

import numpy as np
import torch


def net():
    layers = torch.nn.Linear(8, 32), torch.nn.Dropout(0.3), torch.nn.Linear(32, 1)
    return torch.nn.Sequential(*layers)


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 4000

    def __getitem__(self, index):
        time.sleep(float(os.environ["SECONDS_EACH"]))
        is_child = "prefetch" in open("/proc/self/cmdline").read()  # noqa: SIM115
        with open(os.environ["LOADS"], "a") as loads:
            print(os.getpid() if is_child else 0, file=loads)
        noise = random.random() + np.random.rand()  # noqa: NPY002
        x = torch.randn(8) + index / 4000 + noise
        if is_child and os.environ.get("DIFFERS"):
            x += 1
        return x, x.sum(0, keepdim=True)
