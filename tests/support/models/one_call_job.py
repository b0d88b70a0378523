"""A user's script: trains on a Dataset with one call, and compares with a plain PyTorch loop."""

import ctypes
import ctypes.util
import functools
import json
import os
import pathlib
import struct

import numpy
import torch
import torch.nn.functional as F
from torch import nn

import teson

ROWS, LANES, SAMPLES, RATE = 3, 4, 50, 0.05
FORWARDS = []


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 3))
        generator = torch.Generator().manual_seed(0)
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.copy_(torch.randn(parameter.shape, generator=generator) / 2)

    def forward(self, features):
        FORWARDS.append(self.training)
        return self.layers(features)


class Points(torch.utils.data.Dataset):
    def __init__(self, size, seed):
        self.features = torch.randn(size, 5, generator=torch.Generator().manual_seed(seed))
        self.labels = self.features[:, :3].argmax(1)
        self.labels[::4] = -100

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return index, self.features[index], self.labels[index]


def collate(samples):
    indices, features, labels = torch.utils.data.default_collate(samples)
    DRAWN.append(indices.tolist())
    return {"features": features, "labels": labels}


DRAWN = []
points, held_out = Points(SAMPLES, 1), Points(4 * ROWS, 2)
loss = nn.CrossEntropyLoss()


def train(run_dir, **keywords):
    lines = []
    plain_sgd = {"method": "sgd", "beta1": 0, "weight_decay": 0, "clip_norm": 0, "min_ratio": 1}
    settings = {
        **{f"optimizer.{key}": value for key, value in plain_sgd.items()},
        "cluster.heartbeat_ms": 1000,
    }
    summary = teson.train(
        functools.partial(Net, width=7),
        settings,
        loss=loss,
        data=points,
        collate=collate,
        validation=held_out,
        batch_size=LANES * ROWS,
        learning_rate=RATE,
        run_dir=run_dir,
        on_step=lines.append,
        **keywords,
    )
    return summary, [line["loss"] for line in lines]


def plain_pytorch(microbatches):
    net, losses = Net(7), []
    optimizer = torch.optim.SGD(net.parameters(), RATE)
    for first in range(0, len(microbatches), LANES):
        indices = sum(microbatches[first : first + LANES], [])
        mean = F.cross_entropy(net(points.features[indices]), points.labels[indices])
        optimizer.zero_grad()
        mean.backward()
        optimizer.step()
        losses.append(mean.item())
    return net, losses, F.cross_entropy(net(held_out.features), held_out.labels).item()


def check_ledger(microbatches):
    xxh3 = ctypes.CDLL(ctypes.util.find_library("xxhash") or teson.LIBRARY).XXH3_64bits
    xxh3.restype, xxh3.argtypes = ctypes.c_uint64, [ctypes.c_char_p, ctypes.c_size_t]
    lines = pathlib.Path("run/ledger.jsonl").read_text().splitlines()
    found = [lane["sample_hash"] for line in lines for lane in json.loads(line)["lanes"]]
    draws = enumerate(sum(microbatches, []))
    ids = [struct.pack("<QQ", draw // SAMPLES, index) for draw, index in draws]
    lanes = [b"".join(ids[first : first + ROWS]) for first in range(0, len(ids), ROWS)]
    assert found == [f"{xxh3(lane, len(lane)):016x}" for lane in lanes], found


def files_of(folder):
    return {path: path.read_bytes() for path in pathlib.Path(folder).rglob("*") if path.is_file()}


def main():
    close = functools.partial(torch.testing.assert_close, rtol=1e-5, atol=1e-6)
    numpy.random.seed(5)
    debugged, debugged_losses = train("run", epochs=2, debug=True)
    assert numpy.random.random() == numpy.random.RandomState(5).random()
    assert not os.path.exists("run")
    assert FORWARDS == [True] * 9 * LANES + [False] * 4, FORWARDS  # 100 samples are 9 steps
    microbatches = DRAWN[: 9 * LANES]
    order = sum(microbatches, [])
    first, second = order[:SAMPLES], order[SAMPLES : 2 * SAMPLES]
    assert sorted(first) == sorted(second) == list(range(SAMPLES))
    assert first != second and first != sorted(first)
    net, losses, validation_loss = plain_pytorch(microbatches)
    close(debugged_losses, losses)
    close(debugged["val_loss"], validation_loss)

    _, early = train("run", steps=4)
    before = files_of("run")
    close(train("run", epochs=2, debug=True, rewind=4)[1], losses[4:])
    assert files_of("run") == before
    summary, late = train("run", epochs=2, shards=2)
    close(early + late, losses)
    close(summary["val_loss"], validation_loss)
    check_ledger(microbatches)

    loaded, halves = Net(7), Net(7).bfloat16()
    assert teson.load("run", loaded) == teson.load("run", halves) == 9
    close(loaded.state_dict(), net.state_dict())
    for name, weight in halves.state_dict().items():
        assert torch.equal(weight, loaded.state_dict()[name].bfloat16())


if __name__ == "__main__":
    main()
