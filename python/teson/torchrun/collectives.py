"""Reads the state of a rank's collectives. Another thread can do that while the script hangs."""

# mypy: allow-untyped-calls
from __future__ import annotations

import contextlib
import os
import pickle
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from teson.common.dependency import Original
from teson.torchrun import messages, patches

# These are the backends' own names. Since torch 2.16, a script that asks for "nccl" gets "nccl2".
_GPU_BACKENDS = {"nccl", "nccl2", "nccl-lazy"}
_SILENT_BACKEND = "fake"  # It never communicates.
_RECORDER_SECONDS = 30
_DEFAULT_PORT = 29500
_TEST_BYTES = 8 << 30  # ample for the CUDA context and the buffers of common/checks/link_check.py
_DEFAULT_TIMEOUT_SECONDS = (600, 1800)  # the defaults of NCCL, and of gloo and most frameworks
# Older recorders show a barrier as an all-reduce of one element.
_BARRIER_SIZES: tuple[list[list[int]], ...] = ([], [[1]])
_SPINS = "a rank that hangs on its GPU counts as working; set --hang-timeout"

Entry = dict[str, Any]  # one collective in a flight recorder's dump


def _groups() -> dict[str, Any]:
    """Returns the rank's process groups, by a name that is the same on all of a group's ranks."""
    groups = {}
    with contextlib.suppress(KeyError, AttributeError):  # See patches.GROUPS.
        world = sys.modules["torch.distributed.distributed_c10d"]._world
        for group, ranks in list(world.pg_group_ranks.items()):
            with contextlib.suppress(KeyError):  # The script is making or destroying this group.
                groups[f"{world.pg_names[group]}/{next(iter(ranks), 0)}"] = group
    return groups


def _backends_of(group: Any) -> set[str]:
    with contextlib.suppress(AttributeError, RuntimeError):  # See patches.BACKENDS.
        names = {group._get_backend(device).name() for device in group._device_types}
        # A process group that is written in Python is its own backend.
        return names or {type(group).__name__}
    return set()


def _backends() -> set[str]:
    return {name for group in _groups().values() for name in _backends_of(group)}


def issued_collectives() -> dict[str, int]:
    """Counts the collectives of each process group. NCCL counts one when the host enqueues it."""
    issued = {}
    for name, group in _groups().items():
        with contextlib.suppress(AttributeError, RuntimeError):  # See `blind_spots`.
            issued[name] = group._get_sequence_number_for_group()
    return issued


def has_own_timeout() -> bool:
    """Whether the script has said how long a collective may wait, or may have said so."""
    if patches.BACKENDS.first_missing() or patches.TIMEOUTS.first_missing():
        return True
    with contextlib.suppress(LookupError, AttributeError, RuntimeError):  # There is no group yet.
        group = sys.modules["torch.distributed"].group.WORLD
        timeout = group._get_backend(group._device_types[0]).options._timeout
        return timeout.total_seconds() not in _DEFAULT_TIMEOUT_SECONDS
    return False


def blind_spots() -> Iterator[str]:
    """Yields a warning for each of the script's backends of which Tesón cannot see everything."""
    counted = issued_collectives().keys()
    uncounted = {name: group for name, group in _groups().items() if name not in counted}
    for backend in sorted(_backends() - {_SILENT_BACKEND}):
        if backend != "gloo" and backend not in _GPU_BACKENDS:
            yield (
                f"Tesón does not know torch's backend '{backend}', so it may not see a rank that "
                "hangs in a collective, and cannot test the hosts' links; set --hang-timeout"
            )
            continue
        if _dump(backend, includeCollectives=False) is None:
            unread = f"Tesón cannot read the flight recorder of torch's backend '{backend}'"
            if backend in _GPU_BACKENDS:
                yield f"{unread}, so {_SPINS}"
            elif patches.RECORDERS.first_missing():
                yield f"{unread}, so it cannot show the collective in which a rank hangs"
        is_uncounted = any(_backends_of(group) == {backend} for group in uncounted.values())
        if is_uncounted and not patches.COUNTS.first_missing():
            yield f"torch's backend '{backend}' has no counts, so {patches.COUNTS.without}"


def _dump(backend: str, **options: bool) -> bytes | None:
    """Returns the pickle of a backend's flight recorder, or None if torch has no way to read it."""
    with contextlib.suppress(KeyError, AttributeError, TypeError, RuntimeError):
        native = sys.modules["torch"]._C._distributed_c10d
        if backend == "nccl":
            return bytes(native._dump_nccl_trace(**options))
        if backend == "gloo":  # Older releases have no other, and take no `backend`.
            return bytes(native._dump_fr_trace(**options))
        return bytes(native._dump_fr_trace(backend=backend, **options))
    return None


def _entries(backend: str) -> list[Entry]:
    record = _dump(backend, includeStackTraces=False)
    return list(pickle.loads(record).get("entries", [])) if record else []


def _unfinished(backend: str, entries: list[Entry]) -> list[Entry]:
    """Returns the entry for each process group's first unfinished collective."""
    first: dict[str, Entry] = {}
    for entry in entries:
        group = entry["process_group"][0]
        first.setdefault(group, entry)
        # NCCL finishes collectives in order, and never retires the parts of a coalesced one.
        if entry["retired"] and (backend in _GPU_BACKENDS or first[group] is entry):
            del first[group]
    return list(first.values())


class GpuQueue:
    """The collectives that a stuck rank's GPU has yet to finish.

    Reading NCCL's recorder may query CUDA events, so that is done rarely, and never once a CUDA
    graph may have captured some. No recorder sees the collectives of a graph anyway.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.has_graphs = False
        self._warn = warn
        self._entries: list[Entry] = []
        self._due = 0.0

    def update(self, is_stuck: bool) -> None:
        if not is_stuck:
            self._entries = []
        elif time.monotonic() > self._due:
            self._due = time.monotonic() + _RECORDER_SECONDS
            self._entries = self._read()

    def _read(self) -> list[Entry]:
        used = _backends() & _GPU_BACKENDS
        if self.has_graphs:
            if used:
                self._warn(f"the flight recorder does not see into CUDA graphs, so {_SPINS}")
            return []
        # torchft's groups are unknown to torch.distributed, but the old backend records them.
        records = {backend: _entries(backend) for backend in used | {"nccl"}}
        is_readable = all(_dump(backend, includeCollectives=False) for backend in used)
        counts = issued_collectives()
        groups = _groups().items()
        has_issued = any(counts.get(name) and _backends_of(group) & used for name, group in groups)
        if is_readable and has_issued and not any(records.values()):
            self._warn(
                f"torch's flight recorder is off, so {_SPINS}, or TORCH_NCCL_TRACE_BUFFER_SIZE=2000"
            )
        return [each for backend in records for each in _unfinished(backend, records[backend])]

    def has_work(self) -> bool:
        """Whether a collective is waiting that is not a barrier."""
        return any(each["input_sizes"] not in _BARRIER_SIZES for each in self._entries)

    def started(self) -> dict[str, int]:
        """Maps each collective to 1 once started.

        Only the recorder of the old NCCL backend reveals that, with TORCH_NCCL_ENABLE_TIMING.
        """
        name = "{process_group[0]}#{collective_seq_id}".format_map
        entries = [each for each in self._entries if not each["is_p2p"]]
        return {name(each): int(each["state"] == "started") for each in entries}


def save_flight_records(logs: Path, rank: int) -> str:
    """Writes the flight records for torchfrtrace. Returns a line for each unfinished collective."""
    text = ""
    for backend in sorted(_backends() | {"nccl", "gloo"}):
        entries = _entries(backend)
        for entry in _unfinished(backend, entries):
            text += "unfinished: {profiling_name} #{collective_seq_id}".format_map(entry)
            text += " of {process_group[1]}, {state}\n".format_map(entry)
        if entries and (record := _dump(backend)):
            folder = logs / f"flight-{backend}"
            with contextlib.suppress(OSError):
                folder.mkdir(exist_ok=True)
                (folder / f"rank_{rank}").write_bytes(record)
    return text


def describe_setup() -> messages.Setup:
    """Describes the rank's Python, backend and GPU. Only the training thread may call this."""
    import torch
    import torch.distributed as dist

    gpu = torch.cuda.current_device() if torch.cuda.is_initialized() else None
    has_room = gpu is None
    # Asking about a GPU on which the script has nothing would make a context there.
    if gpu is not None and torch.cuda.memory_reserved():
        may_grow = torch.cuda.max_memory_reserved() - torch.cuda.memory_reserved()
        has_room = torch.cuda.mem_get_info()[0] - may_grow > _TEST_BYTES
    else:
        gpu = None
    has_group = dist.is_available() and dist.is_initialized()
    backend = dist.get_backend_config() if has_group else ""
    return messages.Setup(sys.executable, dict(os.environ), backend, gpu, has_room)


def serve_other_ports(job: messages.Job) -> None:
    """Gives a store to a script that names its own port, as in `init_method="tcp://host:29500"`.

    Beside an agent's store, torch lets every rank wait for a server that no rank would start.
    """
    servers = []

    @patches.STORE.wrap("torch.distributed.rendezvous:_create_c10d_store")
    def create_store(
        plain: Original, hostname: str, port: int, rank: int, *args: object, **keywords: object
    ) -> object:
        if port != job.port and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
            if port == _port_of_static_endpoint(job):  # There torchrun has its store.
                return plain(job.address, job.port, rank, *args, **keywords)
            if rank == 0 and _is_free(port):
                store_class = sys.modules["torch.distributed"].TCPStore
                servers.append(store_class("localhost", port, is_master=True, multi_tenant=True))
        return plain(hostname, port, rank, *args, **keywords)


def _port_of_static_endpoint(job: messages.Job) -> int | None:
    """Returns None if the job has no such endpoint, or if a further launcher may use the port."""
    options = job.options
    if job.nodes == 1 or options["rdzv-backend"] != "static":
        return None
    # Behind --no-python, a further launcher gives its ranks another MASTER_PORT.
    if options["no-python"] == "1" and os.environ.get("MASTER_PORT") != str(job.port):
        return None
    port = options["rdzv-endpoint"].rpartition(":")[2] or options["master-port"]
    return int(port) if port.isdigit() else _DEFAULT_PORT


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError, OverflowError), socket.create_server(("", port)):
        return True
    return False
