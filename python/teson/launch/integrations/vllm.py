"""Adapts TRL's vLLM server mode, so that only the leader sends weights and asks for rollouts."""

from __future__ import annotations

import functools
import importlib
import os
import socket
import threading
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.launch import Refusal, Unsupported, current
from teson.launch.compat import VLLM, VLLM_ENGINE, Original
from teson.launch.runtime import process
from teson.launch.tensor.sharded_tensor import full_tensor

_CLIENT = "trl.generation.vllm_client:VLLMClient"
_GENERATION = "trl.generation.vllm_generation:VLLMGeneration"
_ROLLOUT_SECONDS_MAX = 3600
_STUCK_SECONDS = 600  # A server may wait for ever for the weights of a dead leader.
_RESTART_SERVER = "restart the server, and then repeat this command"
_is_in_rollout = False
_script_stream: torch.cuda.Stream | None = None  # during a rollout on a GPU


@functools.cache
def adapt() -> None:
    """Patches TRL so that only the leader joins the server's NCCL group, which fits one trainer.

    TRL joins that group as it makes its client, or through vLLM's engine as it first sends weights.
    For a LoRA adapter, TRL 1.21 may instead write files that the server loads, and joins no group.
    """
    VLLM.check()
    VLLM.wrap(f"{_CLIENT}.init_communicator")(_join_later)
    if VLLM_ENGINE.is_met():
        VLLM_ENGINE.wrap(f"{_GENERATION}._init_weight_transfer_engine")(_make_engine)
    VLLM.wrap(f"{_GENERATION}._iter_named_params")(_gathered)
    for name in ("sync_weights", "generate"):
        VLLM.wrap(f"{_GENERATION}.{name}")(_only_in_rollout)


@contextmanager
def rollout(trainer: Any) -> Iterator[None]:
    """Surrounds the leader's generation, and takes the server over if necessary."""
    global _is_in_rollout, _script_stream
    generation = trainer.vllm_generation
    done = threading.Event()
    _is_in_rollout = current.runner().is_in_item and current.runner().workers.leads
    if trainer.accelerator.device.type == "cuda":
        _script_stream = torch.cuda.current_stream()
    threading.Thread(target=_report_waiting, args=(done,), daemon=True).start()
    try:
        if _is_in_rollout and not getattr(generation, "_teson_is_leading", False):
            _take_over(generation)
            trainer._last_loaded_step = trainer.state.global_step
        yield
    finally:
        _is_in_rollout = False
        done.set()


def _take_over(generation: Any) -> None:
    """Sends a new leader's weights, since the server may have the weights of any step."""
    client = generation.vllm_client
    if join := getattr(client, "_teson_join", None):
        _check_route(client)
        _finish_open_update(client)
        join()
    generation.sync_weights()
    # Each worker numbers its adapters from 1, and the server's cache knows an adapter by its name.
    client.reset_prefix_cache()
    generation._teson_is_leading = True

    def leave(leads: bool) -> None:
        if not leads:
            client.close_communicator()
            generation._weight_transfer_engine = None
            generation._teson_is_leading = False

    if process.current:
        process.current.leader_listeners.append(leave)


def _report_waiting(done: threading.Event) -> None:
    """Tells the controller that this worker is waiting, until the rollout is `done`.

    A worker that uses no CPU time for a minute counts as hung, and rollouts can take longer."""
    deadline = time.monotonic() + _ROLLOUT_SECONDS_MAX
    while process.current and not done.wait(1) and time.monotonic() < deadline:
        process.current.library.teson_script_still_waiting()


def _join_later(join: Original, client: Any, /, *arguments: object, **keywords: object) -> None:
    """Leaves the joining of the server's NCCL group to `_take_over`."""
    client._teson_join = functools.partial(join, client, *arguments, **keywords)


def _make_engine(make: Original, generation: Any) -> object:
    _check_route(generation.vllm_client)
    _finish_open_update(generation.vllm_client)
    return make(generation)


def _finish_open_update(client: Any) -> None:
    """Finishes a weight update, if the server says that a dead leader has left one open.

    Only the server knows, since the server may have been restarted. Simply trying to finish an
    update is unsafe: after an error in its workers, a tensor-parallel server answers the next call
    with a stale error."""
    question = {"method": "__getattr__", "args": ["_weight_update_active"]}
    requests = importlib.import_module("requests")  # The client's own session would retry.

    def post(path: str, body: object) -> Any:
        try:
            return requests.post(f"{client.base_url}/{path}", json=body, timeout=_STUCK_SECONDS)
        except requests.Timeout:
            raise Refusal(f"the vLLM server does not answer; {_RESTART_SERVER}") from None

    answer = post("collective_rpc", question)
    by_worker = answer.json()["results"] if answer.ok else []
    # Finishing raises unless all weights have come, but closes the update even then.
    if "True" in by_worker and not post("finish_weight_update", {}).ok and len(by_worker) > 1:
        raise Refusal(f"a dead worker has left an update of vLLM unfinished; {_RESTART_SERVER}")


def _check_route(client: Any) -> None:
    """A job on one host keeps NCCL to loopback, where a server on another host would hang."""
    if os.environ.get("NCCL_SOCKET_IFNAME") != "lo":
        return
    host = urllib.parse.urlsplit(client.base_url).hostname
    family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        try:
            probe.bind(address)  # Only an address of this host can be bound.
        except OSError:
            raise Refusal(
                f"the vLLM server is on another host, {host}, but NCCL keeps to loopback in a job "
                "on one host. Export NCCL_SOCKET_IFNAME with the interface that reaches the server"
            ) from None


def _gathered(weights: Original, generation: Any) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields each name with its whole weight, ready for use on the consumer's CUDA stream.

    The weights are gathered on the script's stream, since some releases of vLLM iterate on another
    stream."""
    assert _script_stream, "TRL sends weights only from a GPU"
    gathered = ((name, full_tensor(weight)) for name, weight in weights(generation))
    while True:
        with torch.cuda.stream(_script_stream):
            if (pair := next(gathered, None)) is None:
                return
        torch.cuda.current_stream().wait_stream(_script_stream)
        pair[1].record_stream(torch.cuda.current_stream())
        yield pair


def _only_in_rollout(method: Original, /, *arguments: object, **keywords: object) -> object:
    if not _is_in_rollout:
        raise Unsupported(
            "`teson launch` supports vLLM only for the trainer's own rollouts, and not in a "
            "rollout_func or a callback"
        )
    return method(*arguments, **keywords)
