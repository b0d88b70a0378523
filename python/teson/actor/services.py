"""How to reach the runtime's own actors, and which process this is."""

from __future__ import annotations

import contextlib
import sys

MAIN_PROC = 0
# Actor numbers start at DynamicActors::first_actor. MAIN owns what the main program spawns.
AGENT, CONTROLLER, MAIN, FIRST_USER_ACTOR = range(1 << 32, (1 << 32) + 4)
# In the order of `endpoints_of`. An actor whose class has others does not start.
ENDPOINTS: dict[int, tuple[str, ...]] = {
    AGENT: ("apply", "report", "run", "spawn", "stop_actor"),
    CONTROLLER: (
        "address",
        "failed",
        "hosts_of",
        "joined_hosts",
        "register",
        "spawn_procs",
        "stop_procs",
        "stopped",
    ),
    MAIN: (),
}

# process.py sets these.
own_proc = MAIN_PROC
is_forked = False


def warn(line: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(f"teson: {line}\n")


def fork_error() -> RuntimeError:
    return RuntimeError("actors cannot be used after os.fork(); use spawn_procs instead")
