"""Declares the C interface of python/script.cpp for ctypes, without the slow import of torch."""

from __future__ import annotations

import ctypes
from ctypes import (
    CFUNCTYPE,
    POINTER,
    c_bool,
    c_char_p,
    c_double,
    c_int,
    c_int64,
    c_size_t,
    c_uint64,
)
from ctypes import c_void_p as c_pointer


class Item(ctypes.Structure):
    """The layout of train::Item in C++."""

    _fields_ = [
        ("index", c_size_t),
        ("ranks", c_int),
        ("gradient", c_pointer),
        ("is_first", c_bool),
        ("listener", c_pointer),
        ("is_audit", c_bool),
    ]


class StepMetrics(ctypes.Structure):
    """The layout of train::StepMetrics in C++."""

    _fields_ = [
        ("loss", c_double),
        ("learning_rate", c_double),
        ("gradient_norm", c_double),
        ("tokens", c_int64),
        ("gradient_digest", c_uint64),
        ("routing", c_pointer),
        ("experts", c_pointer),
        ("layers", c_size_t),
        ("is_empty", c_bool),
    ]


class Round(ctypes.Structure):
    _fields_ = [
        ("kind", ctypes.c_uint8),
        ("claims", c_char_p),
        ("items", POINTER(c_uint64)),
        ("item_count", c_size_t),
        ("elements", c_size_t),
        ("steps_planned", c_int64),
        ("is_last", c_bool),
    ]


class WorkerStatus(ctypes.Structure):
    _fields_ = [
        ("step", c_int64),
        ("empty_steps", c_int64),
        ("incarnation", c_uint64),
        ("leads", c_bool),
        ("follows", c_bool),
        ("rehearses", c_bool),
        ("first_profiled", c_int64),
        ("last_profiled", c_int64),
    ]


class Span(ctypes.Structure):
    """The layout of profile::Span in C++."""

    _fields_ = [
        ("begin_ns", c_int64),
        ("end_ns", c_int64),
        ("bytes", c_int64),
        ("name", ctypes.c_uint32),
        ("module", ctypes.c_uint32),
        ("shapes", ctypes.c_uint32),
        ("track", ctypes.c_uint16),
        ("kind", ctypes.c_uint8),
    ]


# These are the members of TesonScript, in order. Each calls the Quorum method of the same name.
CALLBACKS = {
    "on_compute": CFUNCTYPE(None, POINTER(Item)),
    "on_take_gradient": CFUNCTYPE(None, c_pointer, POINTER(StepMetrics)),
    "on_digests": CFUNCTYPE(None, c_bool),
    "on_fingerprint": CFUNCTYPE(None),
    "on_save": CFUNCTYPE(None),
    "on_lend": CFUNCTYPE(None),
    "on_weights_sha256": CFUNCTYPE(None),
    "on_flip_bit": CFUNCTYPE(None, c_uint64),
    "on_clean_up": CFUNCTYPE(None),
    "on_take_buffer": CFUNCTYPE(None, POINTER(c_pointer)),
    "on_offload_if_full": CFUNCTYPE(None, POINTER(c_pointer)),
    "on_free_buffer": CFUNCTYPE(None, c_pointer),
}


class Script(ctypes.Structure):
    _fields_ = list(CALLBACKS.items())


# These are the members of cuda::TorchCalls, in order. A stream is passed as a pointer.
TORCH_CALLS = {
    "current_stream": CFUNCTYPE(c_pointer),
    "new_stream": CFUNCTYPE(c_pointer, c_bool),
    "allocate": CFUNCTYPE(c_pointer, c_size_t, c_bool, c_pointer, POINTER(c_pointer)),
    "free": CFUNCTYPE(None, c_pointer),
    "add": CFUNCTYPE(None, c_pointer, c_pointer, c_int64, c_pointer),
    "digest_rows": CFUNCTYPE(
        None, c_pointer, c_pointer, c_pointer, c_int64, c_int64, c_pointer, c_pointer
    ),
}


class TorchCalls(ctypes.Structure):
    _fields_ = list(TORCH_CALLS.items())


def declare(library: ctypes.CDLL) -> None:
    for name, (result, *arguments) in {
        "attach": (c_char_p, POINTER(c_int), POINTER(c_int), POINTER(c_bool)),
        "open_device": (None, POINTER(TorchCalls)),
        "all_gather": (c_char_p, c_char_p),
        "transfer": (None, c_pointer, c_size_t),
        "wait_for_transfers": (None, ctypes.c_bool),
        "exchange_activations": (None, c_pointer, c_size_t),
        "wait_for_activations": (None,),
        "join": (c_size_t, POINTER(Script), c_char_p, c_int64),
        "part_size": (c_uint64, c_size_t),
        "read": (None, c_size_t, c_uint64, c_pointer, c_size_t),
        "round": (None, POINTER(Round)),
        "value": (c_pointer, c_size_t, POINTER(c_size_t)),
        "reach_guard": (c_bool, c_uint64),
        "leave_guard": (None, c_uint64),
        "boundary": (None,),
        "end": (None, c_char_p),
        "raised": (None, c_char_p),
        "begins_branch": (c_bool,),
        "fail": (None, c_char_p, c_bool),
        "note": (None, c_char_p),
        "standing": (None, POINTER(WorkerStatus)),
        "answer": (None, c_char_p, c_size_t),
        "allocate": (c_pointer, c_size_t),
        "lend": (None, c_pointer, c_size_t),
        "final": (None, c_pointer, c_size_t, c_size_t),
        "print": (None, POINTER(c_uint64), c_bool, c_char_p),
        "still_waiting": (None,),
        "host_memory": (c_int64,),
        "validation_loss": (None, c_double),
        "profiled": (None, c_int64, c_char_p, POINTER(Span), c_size_t),
        "served": (None, c_int64, c_double, c_bool),
    }.items():
        function = getattr(library, f"teson_script_{name}")
        function.restype = result
        function.argtypes = arguments
