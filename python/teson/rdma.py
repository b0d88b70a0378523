"""Monarch's `RDMABuffer`, over the actors' ordinary connections. It uses no RDMA hardware.

A transfer moves a few small parts at a time, so neither end needs a second copy of the buffer. The
parts of a GPU tensor travel through host memory.
"""

from __future__ import annotations

import collections
import itertools
import threading
from collections.abc import Callable, Iterable
from typing import Any

import numpy

from teson.actor import Future, services, this_proc
from teson.actor.actor_mesh import ActorMesh, agents
from teson.actor.future import in_thread
from teson.actor.proc_mesh import result_of
from teson.actor.services import warn
from teson.common.encoding import arrays
from teson.notices import AsUnderTorchrun

__all__ = [
    "RDMAAction",
    "RDMABuffer",
    "get_rdma_backend",
    "is_ibverbs_available",
    "is_rdma_available",
]

_PART_BYTES = 2 << 20
_PARTS_IN_FLIGHT = 2
_transfers = threading.Semaphore(4)
# The memory that is lent or being filled here, as flat tensors or arrays of bytes.
_regions: dict[int, Any] = {}
_keys = itertools.count()


class RDMAReadTransferWarning(Warning):
    """Monarch's programs filter these three warnings, which Tesón never issues."""


class RDMAWriteTransferWarning(Warning):
    pass


class RDMATcpFallbackWarning(Warning):
    pass


def is_ibverbs_available() -> bool:
    return False


is_rdma_available = is_ibverbs_available


def get_rdma_backend() -> str:
    return "tcp"


class RDMABuffer:
    """A handle to a contiguous tensor, array or memoryview, which stays where it is.

    Whoever is sent the handle can read and write that memory, even while its actor is busy. The
    memory is kept until `drop()`. A `timeout` limits the wait for each part, in seconds.
    """

    def __init__(self, data: Any) -> None:
        this_proc()
        self._program = services.program_id
        self._proc = services.own_proc
        self._key = next(_keys)
        _regions[self._key] = _as_bytes(data)
        self._size = len(_regions[self._key])
        self._float_type = _float_type(data)

    def size(self) -> int:
        """Returns the size in bytes."""
        return self._size

    def read_into(self, dst: Any, *, timeout: float = 60) -> Future[None]:
        """Copies the buffer to the start of `dst`."""
        return RDMAAction().read_remote(dst, self).submit(timeout=timeout)

    def write_from(self, src: Any, *, timeout: float = 60) -> Future[None]:
        """Copies `src` to the start of the buffer."""
        return RDMAAction().write_remote(self, src).submit(timeout=timeout)

    def drop(self) -> Future[None]:
        """Releases the memory. Later transfers fail."""
        return self._agent().apply.call_one(_drop, self._key)

    def _check_type(self, data: Any) -> None:
        found = _float_type(data)
        if found and self._float_type and found != self._float_type:
            raise TypeError(
                f"the RDMABuffer holds {self._float_type}, not {found}, and a transfer does not "
                "convert; use the same dtype at both ends"
            )

    def _agent(self) -> ActorMesh:
        services.check_program(self._program, "this RDMABuffer")
        return agents([self._proc])

    def _read(self, into: Any, timeout: float) -> None:
        key = next(_keys)
        _regions[key] = into
        try:
            starts = range(0, self._size, _PART_BYTES)
            versions = self._ask(((_lend, self._key, key, start) for start in starts), timeout)
        finally:
            _drop(key)
        if len(versions) > 1:
            text = "an RDMABuffer's tensor changed during read_into, so the copy mixes two versions"
            warn(AsUnderTorchrun(text))

    def _write(self, source: Any, timeout: float) -> None:
        starts = range(0, len(source), _PART_BYTES)
        # The part stores itself on arrival, so the function has nothing left to do.
        self._ask(((bool, _Part(source, self._key, start)) for start in starts), timeout)

    def _ask(self, requests: Iterable[tuple[object, ...]], timeout: float) -> set[object]:
        apply = self._agent().apply
        waiting: collections.deque[Future[object]] = collections.deque()
        results = set()
        for request in requests:
            waiting.append(apply.call_one(*request))
            if len(waiting) == _PARTS_IN_FLIGHT:
                results.add(result_of(waiting.popleft(), timeout))
        return results | {result_of(reply, timeout) for reply in waiting}


class RDMAAction:
    """A batch of transfers, which `submit` runs in order."""

    def __init__(self) -> None:
        self._steps: list[tuple[Callable[[Any, float], None], Any]] = []

    def read_remote(self, dst: Any, src: RDMABuffer) -> RDMAAction:
        region = _as_bytes(dst)
        src._check_type(dst)
        _check_fits(src.size(), len(region))
        self._steps.append((src._read, region))
        return self

    def write_remote(self, dst: RDMABuffer, src: Any) -> RDMAAction:
        region = _as_bytes(src)
        dst._check_type(src)
        _check_fits(len(region), dst.size())
        self._steps.append((dst._write, region))
        return self

    def submit(self, *, timeout: float = 60) -> Future[None]:
        steps = self._steps.copy()

        def run() -> None:
            with _transfers:
                for transfer, region in steps:
                    transfer(region, timeout)

        return in_thread(run)


class _Part:
    """Unpickling it copies its bytes straight from the message to the receiver's region `key`."""

    def __init__(self, source: Any, key: int, start: int) -> None:
        part = source[start : start + _PART_BYTES]
        is_array = isinstance(part, numpy.ndarray)
        _, block = arrays.from_array(part if is_array else part.cpu().numpy())
        version = 0 if is_array or source.is_inference() else source._version
        self._arguments = key, start, block, version

    def __reduce__(self) -> tuple[Any, ...]:
        return _store, self._arguments


def _store(key: int, start: int, data: memoryview, version: int) -> int:
    part = _region(key)[start : start + len(data)]
    received = numpy.frombuffer(data, numpy.uint8)
    if isinstance(part, numpy.ndarray):
        part[:] = received
    elif part.is_cpu:
        part.numpy()[:] = received
    else:
        import torch

        with torch.inference_mode():
            part.copy_(torch.from_numpy(received))
    return version


def _lend(key: int, receivers_key: int, start: int) -> _Part:
    return _Part(_region(key), receivers_key, start)


def _region(key: int) -> Any:
    if key not in _regions:
        raise RuntimeError("this RDMABuffer has been dropped; ask its actor for a new one")
    return _regions[key]


def _drop(key: int) -> None:
    _regions.pop(key, None)


def _as_bytes(data: Any) -> Any:
    if not hasattr(data, "data_ptr"):
        if memoryview(data).c_contiguous:
            return numpy.frombuffer(data, numpy.uint8)
    elif data.is_contiguous() and (data.data_ptr() or not data.numel()):
        import torch

        return data.detach().view(-1).view(torch.uint8)
    raise ValueError("expected contiguous memory; use .contiguous(), or .to_local() of a DTensor")


def _float_type(data: Any) -> str | None:
    """Integer types do not count, since programs use them to view raw bytes."""
    name = str(getattr(data, "dtype", "")).removeprefix("torch.")
    return name if "float" in name else None


def _check_fits(source: int, destination: int) -> None:
    if source > destination:
        raise ValueError(f"the destination has {destination:,} bytes, but the source {source:,}")
