"""16 and 32 replica groups of a tiny model on this machine, and a fault at a random instant every few seconds for five minutes.

    python3 bench/many_groups.py [FIGURE.svg]

It fails unless every step of both runs has the loss of a run of four replicas without faults, and nobody ever went back to a checkpoint. The figure
shows how many replicas trained, and the loss, over time.
"""

import itertools
import pathlib
import statistics
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).parent.parent / "tests/end_to_end"))
from chain import events  # noqa: E402
from harness import Case  # noqa: E402

MINUTES = 5
# The learning rate must not depend on how many steps there will be.
SETS = ["batch.lanes=64", "batch.sequences=1", "batch.sequence_length=16", "optimizer.schedule=wsd", "optimizer.learning_rate=3e-4", "checkpoint.every=0"]
FAULTS = ["kill:every=5s,seed=1", "segfault:every=17s,seed=2", "stop:every=31s,seed=3"]

WIDTH, HEIGHT, GAP, LEFT, TOP = 640, 120, 34, 90, 24
POINTS = 300


def train(case, replicas):
    run = case.train(f"faults-{replicas}", seconds=60 * (MINUTES + 10), inject=FAULTS,
                     sets=[*SETS, f"cluster.replicas={replicas}"], arguments=["--steps", "1000000", "--time", f"{MINUTES}m"])
    summary = run.summary()
    failures = summary["failures"]
    print(f"{replicas} replicas: {summary['steps']} steps, {len(failures)} failures. Medians: "
          f"{statistics.median(row['commit_ms'] for row in failures if row['commit_ms']):.0f} ms to the others' next step, "
          f"{statistics.median(row['rejoin_ms'] for row in failures if row['rejoin_ms']) / 1000:.1f} s from a replacement's start to its first",
          flush=True)
    assert len(failures) > 6 * MINUTES, failures
    assert summary["steps_lost"] == 0 and not events(run, "resumed"), summary
    return run


def losses(run):
    return [line["loss"] for line in run.lines("metrics.jsonl")]


def compare(case, runs):
    steps = max(run.summary()["steps"] for run in runs)
    plain = losses(case.train("plain", seconds=60 * 60, sets=[*SETS, "cluster.replicas=4", f"train.steps={steps}"]))
    for run in runs:
        found = losses(run)
        assert found == plain[:len(found)], run.folder


def history(run):
    """(minute, replicas, loss) of each step: between two epochs all steps took equally long."""
    steps = run.lines("metrics.jsonl")
    marks = [(line["monotonic_ns"], line["step"]) for line in events(run, "epoch", "finished")]
    found = []
    for (begin, first), (end, last) in itertools.pairwise(marks):
        for line in steps[first:last]:
            at = begin + (end - begin) * (line["step"] - first) / (last - first)
            found.append(((at - marks[0][0]) / 60e9, line["replicas"], line["loss"]))
    return found


def path(points):
    return "M" + " L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def draw_run(run, top):
    """The replicas as an area, the loss as a line, faults as ticks."""
    replicas, steps = run.summary()["replicas"], history(run)
    began, length = events(run, "epoch")[0]["monotonic_ns"], steps[-1][0]

    def place(minute, part):
        return LEFT + WIDTH * minute / length, top + HEIGHT * (1 - part)

    area, before = [place(0, 0)], 0
    for minute, count, _ in [*steps, (length, 0, 0)]:
        if count != before:
            area += [place(minute, before / replicas), place(minute, count / replicas)]
            before = count
    width = len(steps) // POINTS + 1
    means = [(steps[i][0], statistics.fmean(loss for *_, loss in steps[i:i + width])) for i in range(0, len(steps), width)]
    low, high = min(loss for _, loss in means), max(loss for _, loss in means)
    line = [place(minute, (loss - low) / (high - low)) for minute, loss in means]
    ticks = "".join(f"M{place((fault['monotonic_ns'] - began) / 60e9, 0)[0]:.1f} {top + HEIGHT}v5" for fault in events(run, "injected"))
    minutes = "".join(f'<text x="{place(minute, 0)[0]:.0f}" y="{top + HEIGHT + 19}" text-anchor="middle">{minute} min</text>'
                      for minute in range(1, int(length) + 1))
    return f"""<path d="{path(area)}Z" fill="#cfdcf5"/><path d="{path(line)}" fill="none" stroke="#1b2330" stroke-width="1.5"/>
<path d="{ticks}" stroke="#d23f57"/>{minutes}
<g text-anchor="end"><text x="{LEFT - 8}" y="{top + 10}">{replicas} replicas</text><text x="{LEFT - 8}" y="{top + HEIGHT}">0</text></g>
<text x="{LEFT + WIDTH + 8}" y="{top + 10}">loss {high:.1f}</text><text x="{LEFT + WIDTH + 8}" y="{top + HEIGHT}">{low:.1f}</text>
"""


def draw(runs):
    width, height = LEFT + WIDTH + 70, TOP + len(runs) * (HEIGHT + GAP)
    return f"""<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="system-ui, sans-serif" font-size="12" fill="#5d6878">
<rect width="{width}" height="{height}" fill="#ffffff"/>
{''.join(draw_run(run, TOP + i * (HEIGHT + GAP)) for i, run in enumerate(runs))}</svg>
"""


def main():
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        case = Case(pathlib.Path(folder))
        try:
            runs = [train(case, replicas) for replicas in (16, 32)]
            compare(case, runs)
            if len(sys.argv) > 1:
                pathlib.Path(sys.argv[1]).write_text(draw(runs))
        finally:
            case.end()


if __name__ == "__main__":
    main()
