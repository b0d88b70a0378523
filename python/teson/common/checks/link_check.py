"""Tests a node's GPUs, and its link to another node. It runs as a file in the script's Python.

Its standard input is a socket with one JSON object a line. The first lists the setups of the
node's ranks. Each later one is an order `test` of teson/torchrun/messages.h, and is
answered. A test forks a process for each rank, so one that hangs does not spoil the next.
"""

# mypy: disable-error-code="attr-defined"
from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import signal
import socket
import sys
import time
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from gpu_check import fault_of  # type: ignore[import-not-found]

_ALONE_SECONDS = 120
_PAIR_SECONDS = 20  # and five times what the node has needed alone
_EXIT_SECONDS = 2
_REPEATS = 8
_ELEMENTS = {"gloo": 1 << 20, "nccl": 1 << 25}
# The results that NCCL gives for a dead path, as torch names them, and in NCCL's own words, which
# torch 2.16 passes on. A lack of GPU memory has another result.
_NETWORK_ERRORS = ("ncclRemoteError", "ncclSystemError", "network error", "unhandled system error")

Fields = dict[str, Any]


def _measure(setup: Fields, order: Fields, local_rank: int) -> Fields:
    backend = order["backend"]
    gpu = setup["gpu"]
    if gpu is None and backend == "nccl":
        gpu = local_rank % torch.cuda.device_count()
    if gpu is not None:
        torch.cuda.set_device(gpu)
        if fault := fault_of(gpu):
            return {"fault": fault}

    rank = order["first_rank"] + local_rank
    size = order["world_size"]
    store = dist.TCPStore(order["address"], order["port"], size, is_master=rank == 0)
    # Without a device, torch 2.16 connects the GPU of LOCAL_RANK, which the script may not use.
    device = torch.device("cuda", gpu) if backend == "nccl" else None
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, device_id=device)
    values = torch.empty(_ELEMENTS[backend], device="cuda" if backend == "nccl" else "cpu")
    seconds = []
    for _ in range(_REPEATS):
        began = time.monotonic()
        dist.all_reduce(values.fill_(1))
        values[0].item()  # waits for the GPU
        seconds.append(time.monotonic() - began)
        if values.ne(size).any():
            return {"fault": "an all-reduce gives wrong sums"}
    # Other work can only slow a repetition down.
    return {"rate": values.numel() * values.element_size() / min(seconds)}


def _run_rank(setup: Fields, order: Fields, local_rank: int, results: Connection) -> None:
    os.environ.update(setup["environment"])
    torch.set_num_threads(1)
    try:
        result = _measure(setup, order, local_rank)
    except Exception as error:
        is_fault = order["is_pair"] and any(name in str(error) for name in _NETWORK_ERRORS)
        text = f"{type(error).__name__}: {error}".splitlines()[0]
        result = {"fault" if is_fault else "error": text}
    results.send(result)
    if "rate" in result:
        with contextlib.suppress(RuntimeError):
            dist.barrier()  # The other node may still be receiving.


def _test(setups: list[Fields], order: Fields, seconds: float) -> Fields:
    """Returns the first fault or error of any rank, or else a rate in bytes per second."""
    # Both nodes of a pair have passed alone, so their libraries and settings work.
    order = order | {"is_pair": order["world_size"] > len(setups)}
    context = multiprocessing.get_context("fork")
    results, sender = context.Pipe(duplex=False)
    ranks = [
        context.Process(target=_run_rank, args=(setup, order, local_rank, sender))
        for local_rank, setup in enumerate(setups)
    ]
    for rank in ranks:
        rank.start()
    deadline = time.monotonic() + seconds

    def has_crashed() -> bool:
        return any(rank.exitcode for rank in ranks)

    def has_watchdog_aborted() -> bool:
        has_aborted = any(rank.exitcode == -signal.SIGABRT for rank in ranks)
        return has_aborted and order["backend"] == "nccl"

    for _ in ranks:
        while not (results.poll(1) or has_crashed() or time.monotonic() > deadline):
            pass
        result = {"fault": f"the test hangs for {seconds:.0f} s"}
        if results.poll():
            result = results.recv()
        elif order["is_pair"] and has_watchdog_aborted():
            result = {"fault": "NCCL's watchdog aborts the test"}
        elif has_crashed():
            result = {"error": "the test has crashed"}
        if "rate" not in result:
            break
    ranks[0].join(_EXIT_SECONDS)
    for rank in ranks:
        rank.kill()
    for rank in ranks:
        rank.join(_EXIT_SECONDS)
    return result


def _backend_of(setup: Fields) -> str:
    """Ranks that have failed to connect have none yet. CUDA must not start before the forks."""
    has_driver = os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd")
    backend = setup["backend"] or "nccl,gloo"
    if "nccl" in backend and dist.is_nccl_available() and has_driver:
        return "nccl"
    return "gloo" if "gloo" in backend else backend


def main(address: str) -> None:
    node = socket.socket(fileno=os.dup(0))
    lines = map(json.loads, node.makefile())
    setups = next(lines)["setups"]
    # It reserves the port for the store, which also sets SO_REUSEADDR.
    port = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    port.bind((address, 0))
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    own = {
        "address": address,
        "port": port.getsockname()[1],
        "backend": _backend_of(setups[0]),
        "first_rank": 0,
        "world_size": len(setups),
    }
    pair_seconds = None
    for order in lines:
        began = time.monotonic()
        result = _test(setups, own | order, pair_seconds or _ALONE_SECONDS)
        pair_seconds = pair_seconds or _PAIR_SECONDS + 5 * (time.monotonic() - began)
        node.sendall(json.dumps(own | result).encode() + b"\n")


if __name__ == "__main__":
    main(sys.argv[1])
