"""How to reach the runtime's own actors, and which process this is."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import sys
from typing import Any

MAIN_PROC = 0
# Actor numbers start at DynamicActors::first_actor. MAIN owns what the main program spawns.
AGENT, CONTROLLER, MAIN, FIRST_USER_ACTOR = range(1 << 32, (1 << 32) + 4)
# In the order of `endpoints_of`. An actor whose class has others does not start.
ENDPOINTS: dict[int, tuple[str, ...]] = {
    AGENT: ("apply", "fail_actor", "report", "run", "spawn", "stop_actor"),
    CONTROLLER: (
        "address",
        "attach",
        "failed",
        "hosts_of",
        "joined_hosts",
        "lend_hosts",
        "register",
        "spawn_procs",
        "stop_hosts",
        "stop_procs",
        "stopped",
    ),
    MAIN: (),
}

# process.py sets these.
own_proc = MAIN_PROC
is_forked = False
# A random number that all processes of one program share.
program_id = 0


def warn(line: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(f"teson: {line}\n")


def program_field() -> int:
    """Declares the field in which a dataclass remembers the program that made it."""
    return dataclasses.field(default_factory=lambda: program_id, repr=False)


def check_program(made_in: int, handle: object) -> None:
    """Every program numbers its procs alike, so a foreign handle would reach the wrong ones.

    The check comes at use, since an object that merely holds a handle may be saved and loaded.
    """
    if is_forked:
        raise fork_error()
    if made_in != program_id:
        raise RuntimeError(
            f"{handle} belongs to another program, such as an earlier run or the parent of this "
            "process; create it again here, or use spawn_procs instead of multiprocessing"
        )


def run_options() -> dict[str, Any]:
    """Returns the options of `teson run`, or none under plain Python."""
    return dict(json.loads(os.environ.get("TESON_ACTOR_HOSTS", "{}")))


def fork_error() -> RuntimeError:
    return RuntimeError("actors cannot be used after os.fork(); use spawn_procs instead")
