"""Reads the tables of docs/reference/features.md, from which tests/pairs generates its tests."""

import itertools
import re
from typing import NamedTuple

from harness import SOURCE


class Feature(NamedTuple):
    """How a job asks for a feature. `row` begins the feature's row in the table, if it has one."""

    row: str | None = None
    sets: tuple = ()
    options: tuple = ()
    arguments: tuple = ()  # of a script
    # "none": the same bits as without it; "rounding": the same up to rounding; "result": neither
    changes: str = "none"
    doubles_workers: bool = False


def table(first_column):
    """Returns the table whose first column after "feature" has this title, by row and column."""
    page = (SOURCE / "docs/reference/features.md").read_text()
    page = re.sub(r"\[([^]]*)]\([^)]*\)", r"\1", page).replace("`", "")
    text = page[page.index(f"| feature | {first_column} |") :].partition("\n\n")[0]
    titles, _, *rows = (line.strip("| ").split(" | ") for line in text.splitlines())
    return {row[0]: dict(zip(titles[1:], row[1:], strict=True)) for row in rows}


def row_of(rows, beginning):
    (row,) = (cells for title, cells in rows.items() if title.startswith(beginning))
    return row


def covering(features, refused, size):
    """Returns jobs of at most `size` features, in which every pair occurs that is not `refused`.

    Two features that give one key different values are alternatives, and no pair."""

    def can_join(names):
        sets = set(joined(features, names, "sets"))
        return (
            len({text.partition("=")[0] for text in sets}) == len(sets)
            and not any(set(pair) <= set(names) for pair in refused)
            and sum(features[name].doubles_workers for name in names) <= 2
        )

    def gain(name):
        return sum((name, each) in left or (each, name) in left for each in job)

    left, jobs = list(filter(can_join, itertools.combinations(features, 2))), []
    while left:
        job = list(left[0])
        while len(job) < size:
            others = [name for name in features if name not in job and can_join([*job, name])]
            if not any(map(gain, others)):
                break
            job.append(max(others, key=gain))
        left = [pair for pair in left if not set(pair) <= set(job)]
        jobs.append([name for name in features if name in job])
    return jobs


def joined(features, names, field):
    return [each for name in names for each in getattr(features[name], field)]
