"""The addresses of the built-in actors, and this process's identity within the program.

This module imports no other module of the package, so that all of them can use it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import sys
from typing import Any

from teson.notices import Notice

MAIN_PROC = 0
# Actor numbers start at DynamicActors::first_actor (teson/actor/dynamic.h). The built-in actors
# have fixed numbers, and MAIN owns the meshes that the main program spawns.
AGENT, CONTROLLER, MAIN, FIRST_USER_ACTOR = range(1 << 32, (1 << 32) + 4)
# The endpoints of each built-in actor, in alphabetical order, as `endpoints_of` returns them. An
# actor does not start if its class has other endpoints, so add each new endpoint here.
ENDPOINTS: dict[int, tuple[str, ...]] = {
    AGENT: ("apply", "fail_actor", "report", "run", "spawn", "stop_actor"),
    CONTROLLER: (
        "address",
        "adopt_run",
        "attach",
        "borrow_spare",
        "failed",
        "hosts_of",
        "joined_hosts",
        "lend_hosts",
        "options_of",
        "register",
        "reserve_gpus",
        "spawn_procs",
        "stop_hosts",
        "stop_procs",
        "stopped",
    ),
    MAIN: (),
}

# These variables are set when the runtime starts, or the process forks (process.py).
own_proc = MAIN_PROC
refusal = ""  # why this process cannot use actors
# A random number that all processes of one program share.
program_id = 0


def warn(notice: Notice) -> None:
    tell(notice)


def tell(line: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(f"teson: {line}\n")


def program_field() -> int:
    """Declares the field in which a dataclass remembers the program that made it."""
    return dataclasses.field(default_factory=lambda: program_id, repr=False)


def check_program(made_in: int, handle: object) -> None:
    """Raises an error if a mesh or a port was made in another program, or before a fork.

    All programs number their procs from 0, so such a handle would reach the wrong procs. A handle
    is checked when it is used, and not when it is unpickled, since a checkpoint may contain one.
    """
    if refusal:
        raise RuntimeError(refusal)
    if made_in != program_id:
        raise RuntimeError(
            f"{handle} belongs to another program, such as an earlier run or the parent of this "
            "process; create it again here, or use spawn_procs instead of multiprocessing"
        )


def run_options() -> dict[str, Any]:
    """Returns the options of `teson run`, or an empty dict under plain Python."""
    return dict(json.loads(os.environ.get("TESON_ACTOR_HOSTS", "{}")))


def check_process() -> None:
    if refusal:
        raise RuntimeError(refusal)
