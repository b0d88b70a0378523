#!/usr/bin/env python3
"""Trains one unchanged Hugging Face Llama on two ranks: with Tesón's ZeRO-3, and in PyTorch's ways.

The sides run one after the other, in rounds. The settings are one host, one host with a single
sequence per rank (for memory), and two network namespaces joined at 1 Gbit/s, which need root.
"""

import argparse
import contextlib
import json
import os
import pathlib
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "tests/end_to_end"), str(HERE.parent / "tests/support")]
from harness import TESON, Case, Skip  # noqa: E402
from namespaces import Cluster  # noqa: E402

PEERS = ["ddp", "fsdp2", "fsdp2_compiled", "simple_fsdp"]
COMPILED_PEERS = ["fsdp2_compiled", "simple_fsdp"]
SETTINGS = ["loopback", "one_sequence", "1gbit"]
OWN, OWN_ON_ONE_HOST = "teson", "teson_on_one_host"
RANKS, LENGTH = 2, 256
WARM_STEPS = 2
JOB = """
[model]
module = "{module}"
python = "{python}"
[data]
corpus = "{folder}/corpus.txt"
prepared = "{folder}/prepared"
vocabulary = 16384
document_masking = false
[batch]
lanes = {ranks}
sequence_length = {length}
[train]
route = "compiler"
device = "cpu"
threads = 1
evaluate_batches = 0
generate_tokens = 0
[optimizer]
warmup_steps = 0
[cluster]
replicas = 1
shards = {ranks}
share = "weights"
[checkpoint]
every = 0
interval = "off"
"""


def python_peak(parent):
    """The highest peak RSS among a process's live Python children, or 0."""
    peak = 0
    for path in pathlib.Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError, KeyError):
            status = dict(line.split(":", 1) for line in path.read_text().splitlines())
            if int(status["PPid"]) == parent and "python" in status["Name"]:
                peak = max(peak, 1024 * int(status["VmHWM"].split()[0]))
    return peak


class Bench:
    """A turn starts one side anew. It gives the seconds of a step, the seconds from the launch to
    the end of the first step, and the peak memory of the largest process."""

    layout: tuple[str, ...] = ()  # overrides of JOB

    def __init__(self, case, asked, peer_python):
        self.case, self.asked, self.peer_python = case, asked, peer_python
        self.job = case.folder / "job.toml"
        module = f"{HERE}/peers/fsdp/llama.py:{asked.size}"
        python = HERE.parent / "build/venv/bin/python"
        self.job.write_text(
            JOB.format(module=module, python=python, folder=case.folder, ranks=RANKS, length=LENGTH)
        )
        write_corpus(case.folder / "corpus.txt")
        # The peers draw random tokens, so tokenizing is no part of the time to the first step.
        subprocess.run([TESON, "prepare", self.job], stdout=sys.stderr, check=True)

    def own_turn(self, sequences, cluster):
        where = {}
        if cluster:
            where = {
                "arguments": ["--hosts", ",".join(cluster.hosts)],
                "prefix": cluster.on_near(),
                "env": {"TESON_SSH": str(cluster.ssh)},
            }
        sets = [f"batch.sequences={sequences}", f"train.steps={WARM_STEPS + self.asked.steps}"]
        sets += self.layout
        name = f"run-{len(self.case.runs)}"
        began = time.monotonic()
        run = self.case.start(name, config=self.job, sets=sets, **where)
        metrics, export_peak = run.folder / "metrics.jsonl", 0
        while run.process.poll() is None and not (metrics.exists() and metrics.stat().st_size):
            export_peak = max(export_peak, python_peak(run.process.pid))
            time.sleep(0.1)
        first_step = time.monotonic() - began
        assert run.wait(600).status == 0, run.text()[-3000:]
        assert export_peak > 0, "the process that exports the model was not seen"
        steps = run.lines("metrics.jsonl")[WARM_STEPS:]
        found = {
            "seconds": statistics.median(step["seconds"] for step in steps),
            "first_step_s": first_step,
            "peak_bytes": max(export_peak, *run.summary()["memory_peaks"]),
        }
        shutil.rmtree(run.folder / "checkpoints")
        return found

    def peer_turn(self, way, sequences, cluster):
        address, interface = ("10.97.54.2", "line") if cluster else ("127.0.0.1", "lo")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        env = os.environ | {
            "MASTER_ADDR": address,
            "MASTER_PORT": str(port),
            "GLOO_SOCKET_IFNAME": interface,
            "WORLD_SIZE": str(RANKS),
            "OMP_NUM_THREADS": "1",
            # It is empty in a peer's first turn, from which its time to the first step is taken.
            "TORCHINDUCTOR_CACHE_DIR": str(self.case.folder / f"inductor-{way}"),
        }
        numbers = map(str, (sequences, LENGTH, WARM_STEPS, self.asked.steps))
        command = [self.peer_python, "-W", "ignore", HERE / "peers/fsdp/run.py", way]
        command += [self.asked.size, *numbers]
        began, ranks = time.time(), []
        try:
            for rank in range(RANKS):
                place = cluster.on(cluster.hosts[rank]) if cluster else []
                output = subprocess.PIPE if rank == 0 else sys.stderr
                ranks.append(
                    subprocess.Popen(
                        [*place, *command],
                        stdout=output,
                        env=env | {"RANK": str(rank), "LOCAL_RANK": "0"},
                    )
                )
            answer = ranks[0].stdout.readline()
        finally:
            for process in ranks:
                process.kill()
                process.wait()
        assert answer, f"{way} has failed"
        found = json.loads(answer)
        return found | {"first_step_s": found["first_step_at"] - began}

    def own_sides(self, cluster):
        return [OWN, *([OWN_ON_ONE_HOST] if cluster else [])]

    def turn_of(self, side, sequences, cluster):
        if side in self.asked.peers:
            return self.peer_turn(side, sequences, cluster)
        return self.own_turn(sequences, cluster if side == OWN else None)

    def compare(self, sequences, rounds, cluster=None):
        """Returns each side's turns. Each round begins with another side."""
        sides = self.own_sides(cluster)
        sides += self.asked.peers if self.peer_python else []
        found = {side: [] for side in sides}
        for number in range(rounds):
            first = number % len(sides)
            for side in sides[first:] + sides[:first]:
                turn = self.turn_of(side, sequences, cluster)
                turn["tokens_per_s"] = RANKS * sequences * LENGTH / turn["seconds"]
                found[side].append(turn)
                print(
                    f"{side}: {turn['tokens_per_s']:.1f} tokens/s, {turn['peak_bytes'] / 1e6:.0f} MB, "
                    f"first step after {turn['first_step_s']:.1f} s",
                    file=sys.stderr,
                    flush=True,
                )
        return found

    def compare_at_1gbit(self):
        with Cluster(RANKS, self.case.folder) as cluster:
            cluster.limit("1gbit")
            return self.compare(self.asked.sequences, self.asked.rounds, cluster)


def median(turns, key):
    return statistics.median(turn[key] for turn in turns)


def ratio(own, other, key):
    return statistics.median(mine[key] / theirs[key] for mine, theirs in zip(own, other))


def figure(name, unit, found, key, peer, group="fsdp"):
    """The median of our turns, beside those of a peer if there is one."""
    line = {"name": f"{group}.{name}", "value": median(found[OWN], key), "unit": unit}
    if peer:
        line |= {"peer": f"pytorch {peer}", "peer_value": median(found[peer], key)}
        line["ratio"] = ratio(found[OWN], found[peer], key)
        ratios = [mine[key] / theirs[key] for mine, theirs in zip(found[OWN], found[peer])]
        line["range"] = [min(ratios), max(ratios)]
    return line


def beside_best_and_fsdp2(setting, found, key):
    unit, best = ("tokens/s", max) if key == "tokens_per_s" else ("bytes", min)
    peers = [side for side in found if side in PEERS]
    peer = best(peers, key=lambda side: median(found[side], key), default=None)
    yield figure(f"{setting}.{key}", unit, found, key, peer)
    if "fsdp2" in found:
        yield figure(f"{setting}.{key}.to_fsdp2", unit, found, key, "fsdp2")


def figures(bench):
    asked = bench.asked
    if "loopback" in asked.settings:
        found = bench.compare(asked.sequences, asked.rounds)
        yield from beside_best_and_fsdp2("loopback", found, "tokens_per_s")
        yield from beside_best_and_fsdp2("loopback", found, "peak_bytes")
        cold = {side: turns[:1] for side, turns in found.items()}
        for peer in [peer for peer in COMPILED_PEERS if peer in found] or [None]:
            name = f"first_step_s.to_{peer}" if peer else "first_step_s"
            yield figure(name, "s", cold, "first_step_s", peer)
        if "ddp" in found:
            yield figure("first_step_s.to_ddp", "s", found, "first_step_s", "ddp")
    if "one_sequence" in asked.settings:
        yield from beside_best_and_fsdp2("one_sequence", bench.compare(1, 1), "peak_bytes")
    if "1gbit" in asked.settings:
        found = bench.compare_at_1gbit()
        yield from beside_best_and_fsdp2("1gbit", found, "tokens_per_s")
        share = ratio(found[OWN], found[OWN_ON_ONE_HOST], "tokens_per_s")
        yield {"name": "fsdp.1gbit.of_loopback", "value": share, "unit": ""}


def write_corpus(path):
    """Text in which a vocabulary of 16,384 can be found: 20,000 made-up words in random order."""
    draw = random.Random(1)
    words = [
        "".join(
            draw.choice("bcdfghjklmnprstvw") + draw.choice("aeiou")
            for _ in range(draw.randint(1, 4))
        )
        for _ in range(20_000)
    ]
    path.write_text("\n".join(" ".join(draw.choices(words, k=12)) for _ in range(20_000)))


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round, on one host only")
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=PEERS)
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=SETTINGS)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--steps", type=int, default=3, help="timed steps per turn")
    parser.add_argument("--sequences", type=int, default=2, help="per rank and step")
    parser.add_argument("--size", choices=["full", "tiny"], default="full")
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds, asked.settings = 1, ["loopback"]
    return asked


def peers_python():
    setup = subprocess.run(
        [HERE / "peers/setup", "fsdp"], stdout=subprocess.PIPE, text=True, check=False
    )
    return setup.stdout.strip() if setup.returncode == 0 else None


def report(asked, make_bench, figures, needs_peers=True):
    python = peers_python() if needs_peers else None
    folder = pathlib.Path(tempfile.mkdtemp(prefix="teson-bench-"))
    case = Case(folder)
    try:
        for line in figures(make_bench(case, asked, python)):
            beside = (
                f"   {line['peer']} {line['peer_value']:.4g} (ratio {line['ratio']:.3f})"
                if "peer" in line
                else ""
            )
            beside += ", range {:.3f} to {:.3f}".format(*line["range"]) if "range" in line else ""
            beside += f", growth {line['growth']:.1f}" if "growth" in line else ""
            print(
                json.dumps(line)
                if asked.json
                else f"{line['name']}: {line['value']:.4g} {line['unit']}{beside}",
                flush=True,
            )
    except Skip as reason:
        print(f"without the link between two hosts: {reason}", file=sys.stderr)
    finally:
        case.end()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures)
