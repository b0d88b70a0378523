#!/usr/bin/env python3
"""How soon the actor runtime notices a lost host and how soon orphans end, against their limits.

    bench_detection.py [--json] [--quick]

Exits with 1 if a median is over its limit. The tests check the same events without a clock.
"""

import collections
import json
import pathlib
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "tests" / "end_to_end"))
from harness import ENDLESS, Case  # type: ignore[import-not-found]
from network import wait_gone  # type: ignore[import-not-found]
from proxy_test import WINDOW, setting  # type: ignore[import-not-found]

HEARTBEAT = 0.5
ORPHAN_GRACE = 0.5
RETRY_INTERVAL = 1
# What scheduling may add to a limit. All are in seconds.
ROOM = 0.5
LIMITS = {
    "silence.to_loss": 3 * HEARTBEAT + 0.2,
    "silence.to_orphans_gone": 6 * HEARTBEAT + ORPHAN_GRACE,
    "cut.to_loss": WINDOW,
    "cut.to_orphans_gone": WINDOW + ORPHAN_GRACE,
    "cut.heal_to_rejoin": RETRY_INTERVAL,
    "controller_kill.to_orphans_gone": ORPHAN_GRACE,
}


def lose_host(case: Case, how: str) -> dict[str, float]:
    with setting(case, HEARTBEAT) as here:
        here.spawn(2, HEARTBEAT)
        waiting = here.owner.endless_call(0)
        began = time.monotonic()
        if how == "silence":
            here.silence("dropped")
        else:
            here.agents.shut = True
            here.agents.cut("rst")
        told = [here.owner.event(name) for name in ("exit", "exit", "host_lost")]
        told.append(here.owner.reply(waiting))
        times = {
            f"{how}.to_loss": max(event["at"] for event in told) - began,
            f"{how}.to_orphans_gone": wait_gone(here.pids) - began,
        }
        if how == "cut":
            healed = time.monotonic()
            here.heal()
            here.owner.join()
            times["cut.heal_to_rejoin"] = time.monotonic() - healed
    return times


def kill_controller(case: Case) -> dict[str, float]:
    run = case.start(sets=ENDLESS)
    try:
        run.wait_step(1)
        pids = list(run.processes())
        began = time.monotonic()
        run.process.kill()
        return {"controller_kill.to_orphans_gone": wait_gone(pids) - began}
    finally:
        case.end()


def main() -> None:
    samples = collections.defaultdict(list)
    for _ in range(1 if "--quick" in sys.argv else 5):
        with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
            case = Case(pathlib.Path(folder))
            times = lose_host(case, "silence") | lose_host(case, "cut") | kill_controller(case)
        for name, seconds in times.items():
            samples[name].append(seconds)
    late = []
    for name, limit in LIMITS.items():
        seconds = statistics.median(samples[name])
        line = {"name": f"detection.{name}.p50_ms", "value": round(1000 * seconds), "unit": "ms"}
        print(json.dumps(line) if "--json" in sys.argv else "{name} {value} {unit}".format(**line))
        if seconds > limit + ROOM:
            late.append(f"{name}: expected at most {limit + ROOM:.2f} s, found {seconds:.2f} s")
    if late:
        sys.exit("\n".join(late))


if __name__ == "__main__":
    main()
