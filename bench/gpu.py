"""Trains Llamas on one GPU under Tesón and its peers, with default settings, worst ratio first.

Start it through `make bench-gpu`, which runs it from the wheel. The sides start side by side, but
compute one at a time.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from teson.bench import sides
from teson.bench.sides import Outcome
from teson.bench.workload import Workload
from teson.program import output_of

HOPPER_FLOPS = 989e12  # dense bf16, of an H100 or an H200
SIDES_AT_ONCE = 4
SMALL = Workload((576, 30, 9, 3, 1536, 49152), 1024, 16, features=("tied",))  # SmolLM2 135M
MEDIUM = Workload((2048, 16, 32, 8, 8192, 128256), 2048, 4, features=("tied",))  # Llama 3.2 1B
LARGE = Workload((4096, 8, 32, 8, 14336, 128256), 8192, 1)  # a quarter of Llama 3 8B's layers
FINE_TUNING = MEDIUM._replace(length=1024, sequences=2, accumulation=8)
# The peers of each of Tesón's sides.
PEERS = {
    "teson train": ("compiled", "python"),
    "teson launch": ("python",),
    "teson torchrun": ("python",),
}


class Row(NamedTuple):
    workload: Workload
    sides: tuple[str, ...]


def script(workload: Workload, *features: str) -> Row:
    workload = workload._replace(features=workload.features + features)
    return Row(workload, ("teson launch", "python"))


def qwen(shape: tuple[int, ...], sequences: int, *features: str) -> Row:
    """Qwen2.5's shape without its biases, with 65,536 tokens in a step."""
    workload = Workload(shape, 1024, sequences, 64 // sequences, features=features)
    return Row(workload, ("teson train",))


EVERY_SIDE = ("teson train", "compiled", "teson launch", "python")
ROWS = {
    "135m": Row(SMALL, EVERY_SIDE),
    "1b": Row(MEDIUM, (*EVERY_SIDE, "teson torchrun")),
    "8b-quarter": Row(LARGE, EVERY_SIDE),
    "accumulation": script(FINE_TUNING),
    "padding": script(FINE_TUNING, "padded"),
    "lora": script(MEDIUM, "lora", "checkpointing"),
    "liger": script(MEDIUM, "liger"),
    "compile": script(MEDIUM, "compile"),
    "qwen-500m": qwen((896, 24, 14, 2, 4864, 151936), 32, "tied"),
    "qwen-1500m": qwen((1536, 28, 12, 2, 8960, 151936), 16, "tied"),
    "qwen-3b": qwen((2048, 36, 16, 2, 11008, 151936), 8, "tied"),
    "qwen-7b": qwen((3584, 28, 28, 4, 18944, 152064), 2),
}


def one_lane(workload: Workload) -> list[str]:
    """One GPU accumulates gradients in microbatches, which need no second fp32 gradient."""
    return ["batch.lanes=1", f"batch.microbatches={workload.accumulation}"]


def measure(workload: Workload, side: str, folder: Path) -> Outcome | None:
    try:
        if side == "teson train":
            outcome = sides.train_own(workload, folder, one_lane(workload))
        elif side == "compiled":
            outcome = sides.train_peer(workload, folder)
        else:
            outcome = sides.train_trainer(workload, folder, side)
    except (RuntimeError, ValueError) as error:
        print(f"{folder.name} failed: {error}", flush=True)
        return None
    print(
        f"{folder.name}: {1000 * outcome.step_s:.1f} ms, {outcome.peak_bytes / 1e9:.1f} GB",
        flush=True,
    )
    return outcome


def planned(workload: Workload, folder: Path) -> Outcome:
    job = sides.own_job(workload, folder, one_lane(workload))
    plan = json.loads(output_of("plan", *job, "--json"))
    return Outcome(plan["step_s"], plan["peak_bytes_per_rank"])


def print_table(found: dict[tuple[str, str], Outcome], rows: dict[str, Row]) -> None:
    lines = []
    for (name, side), own in found.items():
        workload = rows[name].workload
        peers = {peer: found[name, peer] for peer in PEERS.get(side, ()) if (name, peer) in found}
        ratios = {peer: each.step_s / own.step_s for peer, each in peers.items()}
        cells = [name, side, f"{workload.tokens / own.step_s:,.0f}"]
        cells.append(f"{100 * workload.flops() / own.step_s / HOPPER_FLOPS:.1f}")
        cells.append(f"{own.peak_bytes / 1e9:.1f}")
        cells.append(", ".join(f"{ratio:.2f} of {peer}" for peer, ratio in ratios.items()))
        lines.append((min(ratios.values(), default=float("inf")), f"| {' | '.join(cells)} |"))
    print("\n| Row | Side | Tokens/s | MFU, % | Peak, GB | Throughput |\n|---|---|--:|--:|--:|---|")
    print(*(line for _, line in sorted(lines)), sep="\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help='a pattern for "ROW SIDE", such as "^1b teson"')
    parser.add_argument("--kernels", action="store_true", help="print where each step's time goes")
    arguments = parser.parse_args()
    chosen = [(name, side) for name, row in ROWS.items() for side in row.sides]
    chosen = [each for each in chosen if re.search(arguments.only, " ".join(each))]
    if not chosen:
        parser.error(f"--only matches nothing; the rows are {', '.join(ROWS)}")
    print(f"teson {output_of('--version').strip()}\n{output_of('devices')}", flush=True)
    root = Path(tempfile.mkdtemp(prefix="teson-bench-"))

    def folder_of(name: str, side: str) -> Path:
        return root / f"{name}-{side.replace(' ', '-')}"

    def run(key: tuple[str, str]) -> Outcome | None:
        workload = ROWS[key[0]].workload
        features = workload.features + ("profile",) * arguments.kernels
        outcome = measure(workload._replace(features=features), key[1], folder_of(*key))
        if (profile := folder_of(*key) / "profile.txt").exists():
            print(f"\n{profile.parent.name}\n{profile.read_text()}\n", flush=True)
        return outcome

    try:
        with ThreadPoolExecutor(SIDES_AT_ONCE) as pool:
            found = {key: each for key, each in zip(chosen, pool.map(run, chosen)) if each}
        has_failed = len(found) < len(chosen)
        for name in (name for name, side in chosen if side == "teson train"):
            found[name, "teson plan"] = planned(ROWS[name].workload, folder_of(name, "plan"))
    finally:
        shutil.rmtree(root, ignore_errors=True)
    print_table(found, ROWS)
    return int(has_failed)


if __name__ == "__main__":
    raise SystemExit(main())
