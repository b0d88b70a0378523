#!/usr/bin/env python3
"""Draws the active groups and the loss of a run of tests/torchrun/titan_groups_test.py.

tools/site/groups_figure.py TIMELINE.json "A caption" >docs/torchtitan_groups.svg
"""

import argparse
import html
import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

WIDTH = 800
HEIGHT = 400
LEFT = 90
RIGHT = 780
LINE_COLOR = "#2563eb"
FAILURES = {
    "process": ("#9aa4b2", "a process is killed"),
    "host": ("#d97706", "a host is lost"),
    "all": ("#dc2626", "all groups are killed"),
}
STAND_INS = "Stand-ins: CPUs for GPUs, one machine for all hosts, and a tiny Llama on random words."
Points = list[tuple[float, float]]


class Panel(NamedTuple):
    label: str
    top: int
    bottom: int
    ticks: range


def groups_over_time(timeline: dict[str, Any]) -> Points:
    """Returns the corners of a staircase, which falls at each failure and rises at a commit."""
    changes = [(each["time"], each["groups"]) for each in timeline["steps"]]
    most = max(groups for _, groups in changes)
    changes += [(e["time"], 0 if e["of"] == "all" else most - 1) for e in timeline["failures"]]
    corners: Points = []
    for time, groups in sorted(changes):
        if corners and corners[-1][1] != groups:
            corners.append((time, corners[-1][1]))
        corners.append((time, groups))
    return corners


def loss_over_time(timeline: dict[str, Any]) -> Points:
    """Returns the mean loss of the groups at each commit. A group's loss is its ranks' sum."""
    all_killed_at = timeline["failures"][-1]["time"]
    commits: dict[tuple[bool, int], list[dict[str, Any]]] = {}
    for each in timeline["steps"]:
        commits.setdefault((each["time"] > all_killed_at, each["step"]), []).append(each)
    ranks = 1 + max(each["rank"] for each in timeline["steps"])
    return [
        (records[0]["time"], ranks * sum(each["loss"] for each in records) / len(records))
        for records in commits.values()
    ]


def text(x: float, y: float, words: object, anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{html.escape(str(words))}</text>'


def line(points: Points, color: str, width: float = 1) -> str:
    corners = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{corners}" fill="none" stroke="{color}" stroke-width="{width}"/>'


def draw(timeline: dict[str, Any], caption: str) -> Iterator[str]:
    groups = groups_over_time(timeline)
    losses = loss_over_time(timeline)
    start = groups[0][0]
    seconds = groups[-1][0] - start
    values = [loss for _, loss in losses]
    upper = Panel("groups", 40, 140, range(int(max(count for _, count in groups)) + 1))
    lower = Panel("loss", 170, 300, range(math.floor(min(values)), math.ceil(max(values)) + 1))

    def x_of(time: float) -> float:
        return LEFT + (RIGHT - LEFT) * (time - start) / seconds

    def y_of(panel: Panel, value: float) -> float:
        share = (value - panel.ticks[0]) / (panel.ticks[-1] - panel.ticks[0])
        return panel.bottom - (panel.bottom - panel.top) * share

    for place, (color, label) in enumerate(FAILURES.values()):
        yield line([(LEFT + 170 * place, 10), (LEFT + 170 * place, 24)], color, 2)
        yield text(LEFT + 170 * place + 8, 21, label)
    for failure in timeline["failures"]:
        x = x_of(failure["time"])
        yield line([(x, upper.top - 6), (x, lower.bottom)], FAILURES[failure["of"]][0])
    for panel, points in ((upper, groups), (lower, losses)):
        yield text(15, (panel.top + panel.bottom) / 2 + 4, panel.label)
        for tick in panel.ticks:
            yield line([(LEFT, y_of(panel, tick)), (RIGHT, y_of(panel, tick))], "#e5e8ec")
            yield text(LEFT - 8, y_of(panel, tick) + 4, tick, "end")
        yield line([(x_of(time), y_of(panel, value)) for time, value in points], LINE_COLOR, 1.6)
    for minute in range(0, int(seconds / 60) + 1, math.ceil(seconds / 600)):
        yield text(x_of(start + 60 * minute), lower.bottom + 18, minute, "middle")
    yield text((LEFT + RIGHT) / 2, lower.bottom + 36, "minutes", "middle")
    yield text(15, HEIGHT - 36, caption)
    yield text(15, HEIGHT - 18, STAND_INS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("timeline", type=Path)
    parser.add_argument("caption")
    options = parser.parse_args()
    print(
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        'font-family="system-ui, sans-serif" font-size="12" fill="#5d6878">'
    )
    print(f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#ffffff"/>')
    print("\n".join(draw(json.loads(options.timeline.read_text()), options.caption)))
    print("</svg>")


if __name__ == "__main__":
    main()
