"""Spreads a replicated actor's workers over hosts and GPUs, through the options of its job."""

from __future__ import annotations

import collections
import math
from typing import Any

from teson.actor.startup.gpus import Request

from .host_agent import GpuShare, Machine
from .job_client import JobClient
from .settings import Settings


def nodes_of(settings: Settings) -> int:
    """Any further hosts stand by, for replacements and for `teson scale`."""
    return min(settings.hosts.size(), settings.replicas * settings.workers_per_replica)


def workers_per_host(settings: Settings) -> int:
    """A replica stays on one host, unless there are more hosts than replicas."""
    nodes = nodes_of(settings)
    together = settings.workers_per_replica if settings.replicas >= nodes else 1
    return math.ceil(settings.replicas * settings.workers_per_replica / together / nodes) * together


def gpu_request(settings: Settings, machines: list[Machine]) -> Request | None:
    """Returns None if the job needs no GPU. Raises ValueError if the hosts do not fit."""
    counts = sorted({len(each.gpus) for each in machines})
    chosen = None if settings.gpus is None else list(settings.gpus)
    if chosen == [] or (not chosen and (counts == [0] or _stays_on_cpus(settings))):
        return None
    if len(counts) > 1:
        raise ValueError(
            f"the hosts of '{settings.name}' have between {counts[0]} and {counts[-1]} GPUs; use "
            "hosts of one kind, or train on CPUs with gpus=[]"
        )
    if chosen and max(chosen) >= counts[0]:
        raise ValueError(f"gpus: the hosts have {counts[0]} GPUs each, so none is {max(chosen)}")
    # The hosts of a LocalJob are one machine.
    hosts_by_machine = collections.Counter(each.identity for each in machines)
    count = workers_per_host(settings) * min(max(hosts_by_machine.values()), nodes_of(settings))
    return Request(settings.name, machines[0].gpus, list(hosts_by_machine), count, chosen)


def _stays_on_cpus(settings: Settings) -> bool:
    """The options may say so, and a run that has begun on CPUs stays there."""
    device = settings.value_of("train.device")
    job = JobClient(settings)
    if not device and job.has_taken_steps():
        device = job.setting("train", "device")
    return device == "cpu"


def device_options(settings: Settings, share: GpuShare | None, is_local: bool) -> list[str]:
    if share and len(share.positions) >= workers_per_host(settings):
        return [f"--gpus-per-node={len(share.positions)}"]
    if share:
        return ["--set=train.device=cuda"]
    # The job would go by the GPUs of its controller's host.
    return [] if is_local and settings.gpus is None else ["--set=train.device=cpu"]


def cluster_options(settings: Settings, address: str, given: dict[str, Any]) -> list[str]:
    """`address` is this host's. `given` are the program's options for the job's hosts."""
    host = f"[{address}]" if ":" in address else address
    options = [f"--nodes={nodes_of(settings)}", f"--listen=tcp:{host}:0"]
    options += [
        f"--{key}={given[key]}" for key in ("interface", "container", "health") if given.get(key)
    ]
    return [*options, "--encrypt"] if given.get("encrypt") else options
