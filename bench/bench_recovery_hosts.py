#!/usr/bin/env python3
"""What a kill and the replacement's catching up cost the survivor, on two hosts.

The hosts are network namespaces with a limited link, which needs root. Steps are timed from commit
to commit, so that nothing between them is left out.
"""

import argparse
import json
import os
import pathlib
import signal
import statistics
import sys
import tempfile
import time
from typing import Any, NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "tests" / "end_to_end"))
from chain import events  # type: ignore[import-not-found]
from harness import ENDLESS, Case, Skip  # type: ignore[import-not-found]
from namespaces import Cluster

STATE_BYTES, GRADIENT_BYTES = 12, 4  # per parameter


class Setting(NamedTuple):
    hidden: int
    layers: int
    megabits: int

    def keys(self) -> list[str]:
        heads = self.hidden // 64
        return [
            *ENDLESS,
            f"model.hidden={self.hidden}",
            f"model.layers={self.layers}",
            f"model.heads={heads}",
            f"model.kv_heads={heads}",
            f"model.feed_forward={3 * self.hidden}",
            "batch.lanes=8",
            "checkpoint.every=0",
        ]


SETTINGS = {
    "27m.500mbit": Setting(512, 8, 500),
    "27m.2gbit": Setting(512, 8, 2000),
    "270m.2gbit": Setting(1280, 13, 2000),
}


class Commits:
    """The instants at which a run's steps are committed."""

    def __init__(self, run: Any) -> None:
        self.run = run
        self.instants: list[float] = []
        self.replicas: list[int] = []

    def wait(self, steps: int = 1) -> None:
        wanted = len(self.instants) + steps
        while len(self.instants) < wanted:
            if self.run.process.poll() is not None:
                sys.exit(self.run.text())
            time.sleep(0.01)
            for line in self.run.lines("metrics.jsonl")[len(self.instants) :]:
                self.instants.append(time.monotonic())
                self.replicas.append(line["replicas"])

    def seconds(self, first: int) -> list[float]:
        """Of the steps from index `first` on."""
        return [self.instants[i] - self.instants[i - 1] for i in range(first, len(self.instants))]


def worker_on(cluster: Any, host: str) -> int:
    return next(int(pid) for pid in cluster.processes(host) if cluster.is_worker(pid))


def steps_alone(case: Any, setting: Setting, steps: int) -> float:
    run = case.start("alone", sets=[*setting.keys(), "cluster.replicas=1"])
    commits = Commits(run)
    commits.wait(1 + steps)
    run.process.kill()
    case.end()
    return statistics.median(commits.seconds(1))


def measure(case: Any, setting: Setting, steps: int, kill_at: float) -> dict[str, float]:
    alone = steps_alone(case, setting, steps)
    with Cluster(2, case.folder) as cluster:
        cluster.limit(f"{setting.megabits}mbit")
        run = case.start(
            sets=setting.keys(),
            arguments=["--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
        commits = Commits(run)
        commits.wait()
        while commits.replicas[-1] < 2:
            commits.wait()
        commits.wait(steps)
        usual = statistics.median(commits.seconds(len(commits.instants) - steps))
        time.sleep(kill_at * usual)
        before, killed = len(commits.instants), time.monotonic()
        os.kill(worker_on(cluster, cluster.hosts[1]), signal.SIGKILL)
        commits.wait(2)
        while commits.replicas[-1] < 2:
            commits.wait()
        entered = events(run, "epoch")[-1]["monotonic_ns"] / 1e9
        pauses = sum("cannot catch up" in line["cause"] for line in events(run, "warning"))
        run.process.kill()
        case.end()
    interrupted, *joining = commits.seconds(before)
    parameters = setting.layers * 13 * setting.hidden**2
    spare = setting.megabits * 1e6 / 8 - GRADIENT_BYTES * parameters / alone
    figures = {
        "usual_step_s": usual,
        "step_alone_s": alone,
        "interrupted_step_to_usual": interrupted / usual,
        "interrupted_step_to_alone": interrupted / alone,
        "longest_step_to_usual": max(interrupted, *joining) / usual,
        "longest_following_step_to_alone": max(joining[:-1], default=alone) / alone,
        "entering_step_to_alone": joining[-1] / alone,
        "kill_to_entry_s": entered - killed,
        "announced_pauses": pauses,
    }
    if spare > 0:
        figures["entry_bound_s"] = 2 * STATE_BYTES * parameters / spare + 2 * alone
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", help=f"of {', '.join(SETTINGS)}")
    parser.add_argument("--kill-at", type=float, default=0.5, help="fraction of a step")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="only the first setting")
    asked = parser.parse_args()
    for name in asked.settings or list(SETTINGS)[: 1 if asked.quick else None]:
        steps = 2 if SETTINGS[name].hidden > 512 else 4
        with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
            case = Case(pathlib.Path(folder))
            try:
                figures = measure(case, SETTINGS[name], steps, asked.kill_at)
            except Skip as reason:
                print(reason, file=sys.stderr)
                sys.exit(77)
            finally:
                case.end()
        for figure, value in figures.items():
            unit = "s" if figure.endswith("_s") else "ratio" if "_to_" in figure else "count"
            line = {"name": f"recovery.{name}.{figure}", "value": round(value, 3), "unit": unit}
            text = json.dumps(line) if asked.json else "{name} {value} {unit}".format(**line)
            print(text, flush=True)


if __name__ == "__main__":
    main()
