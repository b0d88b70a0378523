#!/usr/bin/env python3
"""Times context and tensor parallelism under `teson launch`, on two single-threaded workers.

In the part `narrow` the host bounds the step, and in `wide` the arithmetic. Their peer is DTensor's
tensor parallelism. In the part `long`, the peer is our own run with one sequence on each worker.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls

from __future__ import annotations

import argparse
import json
import os
import pathlib
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any, NamedTuple

from bench_fsdp import HERE

# isort: split
from harness import Case  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON, launch

SCRIPTS = HERE / "peers/pytorch"
TEXT = "{name}: {value:.1f} {unit}, {peer} {peer_value:.1f} (ratio {ratio:.3f})"
MICROBATCHES = 2
WARM_STEPS = 4  # The checks of the first steps, and the learning of a schedule, end here.
STEPS = WARM_STEPS + 3


class Part(NamedTuple):
    hidden: int
    layers: int
    length: int

    @property
    def arguments(self) -> list[str]:
        config = {"hidden_size": self.hidden, "intermediate_size": 3 * self.hidden}
        config |= {"num_hidden_layers": self.layers, "vocab_size": 16 * self.hidden}
        config |= {"num_attention_heads": 8, "num_key_value_heads": 4}
        return [json.dumps(config), str(MICROBATCHES), str(self.length)]


PARTS = {"narrow": Part(64, 32, 32), "wide": Part(512, 8, 512), "long": Part(256, 2, 4096)}


def own_seconds(case: Any, part: Part, option: str) -> list[float]:
    command = [SCRIPTS / "split_loop.py", *part.arguments, STEPS]
    sets = ["train.device=cpu", "train.threads=1", "checkpoint.interval=off"]
    run = launch(case, f"run-{len(case.runs)}", command, options=[option], sets=sets)
    return [line["seconds"] for line in run.lines("metrics.jsonl")]


def dtensor_seconds(part: Part) -> list[float]:
    """Each rank takes a step for each line of its input, and prints the step's seconds first."""
    command = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    rank = f'[ "$RANK" = 0 ] || exec >/dev/null; yes | head -{STEPS} | "$@"'
    command += ["--nproc-per-node=2", "--no-python", "sh", "-c", rank]
    command += ["sh", PYTHON, "-W", "ignore", SCRIPTS / "parallel.py", "tensor", *part.arguments]
    env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo"}
    lines = subprocess.check_output(command, env=env, text=True).splitlines()
    return [float(line.split()[0]) for line in lines]


def figures(case: Any, name: str, trials: int) -> Iterator[dict[str, Any]]:
    """The peer runs between the two splits in each trial, since a machine's speed drifts."""
    part = PARTS[name]
    peer = "--shards 2" if name == "long" else "DTensor"
    speeds: dict[str, list[float]] = {"context": [], peer: [], "tensor": []}
    for way in list(speeds) * trials:
        if way == "DTensor":
            seconds = dtensor_seconds(part)
        else:
            option = "--shards=2" if way == peer else f"--{way}-parallel=2"
            seconds = own_seconds(case, part, option)
        speeds[way].append(MICROBATCHES * part.length / statistics.median(seconds[WARM_STEPS:]))
    theirs = speeds.pop(peer)
    for kind, ours in speeds.items():
        ratios = [own / other for own, other in zip(ours, theirs)]
        yield {
            "name": f"splits.{name}.{kind}.tokens_per_s",
            "value": statistics.median(ours),
            "unit": "tokens/s",
            "peer": peer,
            "peer_value": statistics.median(theirs),
            "ratio": statistics.median(ratios),
            "ratio_min": min(ratios),
            "ratio_max": max(ratios),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one trial instead of three")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        case = Case(pathlib.Path(folder))
        try:
            for name in asked.parts:
                for line in figures(case, name, 1 if asked.quick else 3):
                    print(json.dumps(line) if asked.json else TEXT.format(**line), flush=True)
        finally:
            case.end()


if __name__ == "__main__":
    main()
