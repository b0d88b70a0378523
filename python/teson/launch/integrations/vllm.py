"""Adapts TRL's vLLM server mode, so that only the leader sends weights and asks for rollouts."""

from __future__ import annotations

import functools
import importlib
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.launch import Unsupported, current
from teson.launch.compat import VLLM, Original
from teson.launch.runtime import process
from teson.launch.tensor.sharded_tensor import full_tensor

_CLIENT = "trl.generation.vllm_client:VLLMClient"
_GENERATION = "trl.generation.vllm_generation:VLLMGeneration"
_ROLLOUT_SECONDS_MAX = 3600
_is_in_rollout = False


@functools.cache
def adapt() -> None:
    """Patches TRL so that only the leader joins the server's NCCL group, which fits one trainer."""
    VLLM.check()
    VLLM.wrap(f"{_CLIENT}.init_communicator")(_connect)
    VLLM.wrap(f"{_CLIENT}.update_named_params")(
        lambda send, client, metadata, weights: send(
            client, metadata, _gathered(weights, torch.cuda.current_stream())
        )
    )
    for name in ("sync_weights", "generate"):
        VLLM.wrap(f"{_GENERATION}.{name}")(_only_in_rollout)


@contextmanager
def rollout(trainer: Any) -> Iterator[None]:
    """Surrounds the leader's generation, and connects to the server if necessary.

    A new leader first sends its weights, since the server may have the weights of any step."""
    global _is_in_rollout
    generation = trainer.vllm_generation
    done = threading.Event()
    _is_in_rollout = current.runner().is_in_item and current.runner().workers.leads
    threading.Thread(target=_report_waiting, args=(done,), daemon=True).start()
    try:
        if generation.vllm_client.communicator is None:
            generation.vllm_client.init_communicator(device=trainer.accelerator.device)
            generation.sync_weights()
            trainer._last_loaded_step = trainer.state.global_step
        yield
    finally:
        _is_in_rollout = False
        done.set()


def _report_waiting(done: threading.Event) -> None:
    """Tells the controller that this worker is waiting, until the rollout is `done`.

    A worker that uses no CPU time for a minute counts as hung, and rollouts can take longer."""
    deadline = time.monotonic() + _ROLLOUT_SECONDS_MAX
    while process.current and not done.wait(1) and time.monotonic() < deadline:
        process.current.library.teson_script_still_waiting()


def _connect(connect: Original, client: Any, **keywords: object) -> None:
    """Joins the server's NCCL group, but only in a rollout, and only while this worker leads."""
    if _is_in_rollout and process.current:
        if _has_open_update(client):
            client._finish_weight_update()
        connect(client, **keywords)
        process.current.leader_listeners.append(
            lambda leads: None if leads else client.close_communicator()
        )


def _has_open_update(client: Any) -> bool:
    """Asks the server whether a dead leader has left a weight update unfinished.

    Only the server knows, since the server may have been restarted. Simply trying to finish an
    update is unsafe: after an error in its workers, a tensor-parallel server answers the next call
    with a stale error."""
    question = {"method": "__getattr__", "args": ["_weight_update_active"]}
    requests = importlib.import_module("requests")  # The client's own session would retry.
    answer = requests.post(f"{client.base_url}/collective_rpc", json=question)
    return bool(answer.ok) and "True" in answer.json()["results"]


def _gathered(
    weights: Iterator[Any], stream: torch.cuda.Stream
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields each name with its whole weight, ready for use on the consumer's CUDA stream.

    The weights are gathered on the script's `stream`, since some releases of vLLM iterate on
    another stream."""
    gathered = ((name, full_tensor(weight)) for name, weight in weights)
    while True:
        with torch.cuda.stream(stream):
            if (pair := next(gathered, None)) is None:
                return
        torch.cuda.current_stream().wait_stream(stream)
        pair[1].record_stream(torch.cuda.current_stream())
        yield pair


def _only_in_rollout(method: Original, /, *arguments: object, **keywords: object) -> object:
    if not _is_in_rollout:
        raise Unsupported(
            "`teson launch` supports vLLM only for the trainer's own rollouts, and not in a "
            "rollout_func or a callback"
        )
    return method(*arguments, **keywords)
