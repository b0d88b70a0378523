"""`python -m teson.training.worker`: one rank of a run whose model is a Python module. `teson train` starts it.

The step loop is the library's, beside this file; it calls the functions of `Module` below.
"""

import ctypes
import json
import sys
from functools import partial

from teson.common.library import observe_nondeterminism, open_library, reporting, run_rank

TEXT = ctypes.c_char_p


class Pass(ctypes.Structure):
    """TesonPass of engines/hooks_pass.h."""

    _fields_ = [("tokens", ctypes.c_void_p), ("positions", ctypes.c_void_p), ("rows", ctypes.c_int64), ("width", ctypes.c_int64), ("step", ctypes.c_int64),
                ("lane", ctypes.c_int32), ("microbatch", ctypes.c_int32), ("seed", ctypes.c_uint32), ("training", ctypes.c_bool),
                ("gradient", ctypes.c_void_p), ("buckets", ctypes.c_void_p), ("cuts", ctypes.POINTER(ctypes.c_int64)), ("bucket_count", ctypes.c_int64),
                ("loss", ctypes.c_float), ("targets", ctypes.c_double), ("samples", ctypes.c_int64), ("used", ctypes.POINTER(ctypes.c_uint8)),
                ("listener", ctypes.c_void_p), ("is_refused", ctypes.c_bool), ("routing", ctypes.c_void_p), ("shard", ctypes.c_int32),
                ("is_first", ctypes.c_bool), ("is_last", ctypes.c_bool)]


class Place(ctypes.Structure):
    """TesonPlace of engines/hooks_pass.h."""

    _fields_ = [("device", TEXT), ("offsets", ctypes.POINTER(ctypes.c_int64)), ("addresses", ctypes.POINTER(ctypes.c_size_t)),
                ("storages", ctypes.POINTER(ctypes.c_size_t)), ("stored", ctypes.POINTER(ctypes.c_size_t))]


BUILD = ctypes.CFUNCTYPE(ctypes.c_bool, TEXT)
PLACE = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.POINTER(Place))
DRAW = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64, ctypes.c_void_p)
RUN = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.POINTER(Pass))
ORTHOGONALIZE = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_void_p, ctypes.c_int64, ctypes.c_int64)


class Module(ctypes.Structure):
    """TesonModule of engines/hooks_pass.h."""

    _fields_ = [("build", BUILD), ("place", PLACE), ("draw", DRAW), ("run", RUN), ("orthogonalize", ORTHOGONALIZE)]


def callbacks(library, refusal, told):
    """`told` wraps each of them, and hands its answer or exception to the library."""
    library.teson_answer.argtypes = [TEXT]
    engine = None

    def build(settings):
        settings = json.loads(settings)
        if refusal and (settings["train.device"] == "cuda" or settings["train.route"] == "compiler"):
            raise refusal
        # Not before: this process must belong to its parent by now, and torch takes a second to import.
        from teson.training.engine import Engine
        nonlocal engine
        engine = Engine(settings, library)
        return json.dumps(engine.layout())

    def place(where):
        return engine.place(where.contents)

    def draw(*arguments):
        engine.draw(*arguments)

    def run(call):
        engine.run(call.contents)

    def orthogonalize(matrix, rows, columns):
        engine.orthogonalize(matrix, rows, columns)

    return Module(BUILD(told(build)), PLACE(told(place)), DRAW(told(draw)), RUN(told(run)), ORTHOGONALIZE(told(orthogonalize)))


def main():
    observe_nondeterminism()
    library, refusal = open_library(with_libtorch="--libtorch" in sys.argv[1:])
    del sys.argv[1:]  # the user's module may parse them
    run_rank(library, "teson_run_rank", callbacks(library, refusal, partial(reporting, library)))


if __name__ == "__main__":
    main()
