"""Classifies a rank's uncaught exception by its type and its origin.

What a message mentions says nothing: a script's own error may name CUDA, and its upload may be
reset by a peer.
"""

from __future__ import annotations

import dis
import re
import sys

from teson.torchrun.messages import FailureKind

# Older releases of torch lack some of these.
_KINDS_OF_TYPES = {
    ("torch.distributed", "DistError"): FailureKind.COLLECTIVE,
    ("torch.cuda", "OutOfMemoryError"): FailureKind.OUT_OF_MEMORY,
    ("torch.cuda", "CudaError"): FailureKind.GPU_ERROR,
    ("torch", "AcceleratorError"): FailureKind.GPU_ERROR,
}
# Native code raises a plain RuntimeError into whichever frame has called it, such as `backward`.
# So the origin of such an error is only in the stamp that its library puts before the message.
_KINDS_OF_STAMPS = {
    r"[^\[]*\[[^\]]*gloo/\S+:\d+\]|Application timeout caused pair closure": FailureKind.COLLECTIVE,
    r"NCCL ": FailureKind.COLLECTIVE,
    r"(CUDA|HIP)( driver)? error: ": FailureKind.GPU_ERROR,
}


def classify(error: BaseException) -> FailureKind:
    """Goes by the first exception of a chain of `raise … from`, which is how libraries wrap one."""
    chain = [error]
    while error.__cause__ and not any(error.__cause__ is each for each in chain):
        error = error.__cause__
        chain.append(error)
    for (module, name), kind in _KINDS_OF_TYPES.items():
        if isinstance(error, getattr(sys.modules.get(module), name, ())):
            return kind
    caller = _caller_of_native_code(error) if type(error) is RuntimeError else None
    if caller is None:
        return FailureKind.EXCEPTION
    if caller == "torchft.manager":  # Its native code is the client of the quorum.
        return FailureKind.COLLECTIVE
    for stamp, kind in _KINDS_OF_STAMPS.items():
        if re.match(stamp, str(error)):
            return kind
    return FailureKind.EXCEPTION


def _caller_of_native_code(error: BaseException) -> str | None:
    """Returns the module of the innermost frame, or None if a `raise` there has made the error."""
    frames = error.__traceback__
    while frames and frames.tb_next:
        frames = frames.tb_next
    if not frames or frames.tb_frame.f_code.co_code[frames.tb_lasti] == dis.opmap["RAISE_VARARGS"]:
        return None
    return str(frames.tb_frame.f_globals.get("__name__"))
