"""A broadcast between GPUs that either side can give up at any moment.

torch's process groups cannot do that: they need a store, and their watchdog ends the process. So
this calls the NCCL or RCCL that torch has loaded, as teson/cuda/nccl_api.h does.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import ipaddress
import os
import time
from collections.abc import Callable

import torch

from teson.actor.future import Future, in_thread

_SUCCESS, _IN_PROGRESS = 0, 7  # ncclResult_t
_UINT8 = 1  # ncclDataType_t
_UNSET = -(1 << 31)
# Older ones can hang in an abort, or keep a connection's state in a thread that has ended.
_VERSION_MIN = 22700
_POLL_SECONDS = 200e-6
CONNECT_SECONDS = 30.0

# Is called again and again during a wait, and raises to end it.
Watch = Callable[[], None]


class NcclError(ConnectionError):
    pass


class _Id(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_ubyte * 128)]


class _Config(ctypes.Structure):
    """ncclConfig_t as of 2.17. The library supplies defaults for the fields that came later."""

    _fields_ = [
        ("size", ctypes.c_size_t),
        ("magic", ctypes.c_uint),
        ("version", ctypes.c_uint),
        ("blocking", ctypes.c_int),
        ("cga_cluster_size", ctypes.c_int),
        ("min_ctas", ctypes.c_int),
        ("max_ctas", ctypes.c_int),
        ("net_name", ctypes.c_char_p),
    ]


@functools.cache
def _library() -> ctypes.CDLL:
    for name in (None, "libtorch.so"):  # torch itself would bind to the global symbols first.
        library = ctypes.CDLL(name)
        if hasattr(library, "ncclBroadcast"):
            library.ncclGetErrorString.restype = ctypes.c_char_p
            return library
    raise NcclError("torch loads no NCCL or RCCL")


def is_available() -> bool:
    version = ctypes.c_int()
    with contextlib.suppress(OSError):
        _call("ncclGetVersion", ctypes.byref(version))
    return version.value >= _VERSION_MIN


def _call(name: str, *arguments: object) -> None:
    _check(getattr(_library(), name)(*arguments))


def _check(result: int) -> None:
    if result not in (_SUCCESS, _IN_PROGRESS):
        raise NcclError(f"NCCL: {_library().ncclGetErrorString(result).decode()}")


def keep_to_loopback(address: str) -> None:
    """NCCL would listen on the network even if the program, which uses `address`, does not."""
    if ipaddress.ip_address(address).is_loopback:
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")


def new_id() -> bytes:
    made = _Id()
    _call("ncclGetUniqueId", ctypes.byref(made))
    return bytes(made)


class Communicator:
    """Broadcasts from rank 0. After any error, call `abort`."""

    def __init__(self, gpu: torch.device) -> None:
        self.gpu = gpu
        self._handle = ctypes.c_void_p()
        self._connecting: Future[None] | None = None
        self._is_aborted = False

    def connect(self, unique_id: bytes, rank: int, ranks: int, watch: Watch) -> None:
        """Connects on a thread, since some releases of RCCL block until all ranks have come."""
        self._connecting = in_thread(self._connect, unique_id, rank, ranks)
        while isinstance(self._connecting.exception(timeout=0.01), TimeoutError):
            watch()
        self._connecting.get()

    def _connect(self, unique_id: bytes, rank: int, ranks: int) -> None:
        def watch() -> None:
            if self._is_aborted:
                raise NcclError("the broadcast was aborted")

        torch.cuda.set_device(self.gpu)
        config = _Config(ctypes.sizeof(_Config), 0xCAFEBEEF, 21700, 0, _UNSET, _UNSET, _UNSET)
        handle, unique = ctypes.byref(self._handle), _Id.from_buffer_copy(unique_id)
        _call("ncclCommInitRankConfig", handle, ranks, unique, rank, ctypes.byref(config))
        self._wait(lambda: True, watch)
        # NCCL connects two ranks only at their first transfer.
        self.broadcast(torch.zeros(1, device=self.gpu), watch)

    def broadcast(self, tensor: torch.Tensor, watch: Watch) -> None:
        """Sends or overwrites a contiguous tensor, and waits until the GPU has done so."""
        if not tensor.nbytes:
            return
        with torch.cuda.device(self.gpu):
            data = ctypes.c_void_p(tensor.data_ptr())
            size = ctypes.c_size_t(tensor.nbytes)
            stream = torch.cuda.current_stream()
            on_stream = ctypes.c_void_p(stream.cuda_stream)
            _call("ncclBroadcast", data, data, size, _UINT8, 0, self._handle, on_stream)
            self._wait(lambda: True, watch)  # Only then is the kernel on the stream.
            self._wait(stream.record_event().query, watch)

    def _wait(self, is_done: Callable[[], bool], watch: Watch) -> None:
        state = ctypes.c_int()
        while True:
            # A kernel that fails ends too, so errors are read after the condition.
            done = is_done()
            _call("ncclCommGetAsyncError", self._handle, ctypes.byref(state))
            _check(state.value)
            if done and state.value == _SUCCESS:
                return
            watch()
            time.sleep(_POLL_SECONDS)

    def abort(self) -> Future[None]:
        """Ends the kernels and frees the communicator, on a thread, since that can take long."""
        self._is_aborted = True
        return in_thread(self._abort)

    def _abort(self) -> None:
        if self._connecting:  # An abort would free the communicator under that thread.
            self._connecting.exception()
        if self._handle:
            torch.cuda.set_device(self.gpu)
            _call("ncclCommAbort", self._handle)
