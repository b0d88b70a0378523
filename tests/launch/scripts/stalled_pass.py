"""stalled_pass.py KIND SHARD: in step 5, that shard's forward pass stalls for 60 s, once."""

import http.client
import os
import queue
import socket
import sys
import threading
import time
from pathlib import Path

import torch
from torch import nn

import teson

kind, shard = sys.argv[1:]
SECONDS = 60


def wait_for_server():
    ours, theirs = socket.socketpair()
    threading.Timer(SECONDS, theirs.send, [b"."]).start()
    ours.recv(1)


def wait_for_queue():
    results = queue.Queue()
    threading.Timer(SECONDS, results.put, [None]).start()
    results.get()


def wait_for_prefetcher():
    ours, theirs = socket.socketpair()
    threading.Timer(SECONDS, theirs.send, [b"HTTP/1.1 204 No Content\r\n\r\n"]).start()
    arrived = threading.Event()

    def fetch():
        http.client.HTTPResponse(ours).begin()
        arrived.set()

    threading.Thread(target=fetch).start()
    arrived.wait()


STALLS = {
    "none": lambda: None,
    "event": lambda: threading.Event().wait(SECONDS),
    "sleep": lambda: time.sleep(SECONDS),
    "server": wait_for_server,
    "queue": wait_for_queue,
    "prefetcher": wait_for_prefetcher,
}


class Stalling(nn.Module):
    def forward(self, x):
        mark = Path(f"stalled-{kind}-{shard}")
        if step == 5 and os.environ["TESON_WORKER_RANK"] == shard and not mark.exists():
            mark.touch()
            STALLS[kind]()
        return x


job = teson.join()
torch.manual_seed(0)
model = job.shard(nn.Sequential(nn.Linear(8, 8), Stalling(), nn.Linear(8, 8)))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job.keep(model=model, optimizer=optimizer)
for step in job.steps(range(1, 9)):  # noqa: B007
    job.accumulate(lambda x: model(x).square().mean().backward(), torch.randn(2, 4, 8))
    optimizer.step()
    optimizer.zero_grad()
