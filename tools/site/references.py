#!/usr/bin/env python3
"""Writes docs/reference/commands.md from the program that TESON names, and api.md from docstrings.

The site also takes the pages of GENERATORS from here.
"""

from __future__ import annotations

import collections
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import docstrings

ROOT = Path(__file__).resolve().parents[2]
# In CLI11's help, a description starts in this column, on the next line if the name is too long.
DESCRIPTION_COLUMN = 30
GENERATED = "<!-- Do not edit: tools/site/references.py writes this page. -->"
COMMANDS_OPENING = """\
`teson COMMAND --help` prints the same options, and which of them need or exclude others. The exit
status is 0 for success, 1 for a failure, and 2 for a usage or configuration error. After an
interrupt it is 130, but 1 under `teson torchrun`, which also accepts
[some options without effect](torchrun.md#differences-from-torchrun).

`teson accelerate launch` and `teson deepspeed` take
[those launchers' options](../guides/torchrun.md#other-launchers), and those of `teson torchrun`.
"""
# The options that several of these commands have are described once.
JOB_COMMANDS = ("torchrun", "launch", "train", "run")
API = {
    "Saves on request": ["teson.should_save"],
    "Hand-written loops": ["teson.join", "teson.launch.job.Job"],
    "The built-in trainer": ["teson.train", "teson.load"],
    "Changing a running job": ["teson.scale", "teson.drain"],
    "Actors": ["teson.actor.*", "teson.actor.shape.Mesh", "teson.spmd.*", "teson.rdma.*"],
    "Replicated actors": ["teson.replicated.*"],
    "Jobs": ["teson.job.*"],
}


class Option(NamedTuple):
    heading: str
    usage: str
    meaning: str

    @property
    def name(self) -> str:
        return self.usage.split()[0].rpartition(",")[2]


def teson(*arguments: str) -> str:
    program = os.environ.get("TESON", ROOT / "build/release/bin/teson")
    return subprocess.check_output([program, *arguments], encoding="utf-8")


def entries_of(help_text: str) -> list[tuple[str, str]]:
    """Returns the commands or options of a help text, with their descriptions."""
    column = DESCRIPTION_COLUMN
    return [
        (first.strip(), " ".join(rest.split()))
        if rest
        else (first[:column].strip(), first[column:])
        for first, rest in re.findall(rf"^(  \S.*)((?:\n {{{column}}}.*)*)", help_text, re.M)
    ]


def as_text(plain: str) -> str:
    return re.sub(r"[\\*_\[\]]", r"\\\g<0>", plain).replace("<", "&lt;")


def options_of(command: str) -> list[Option]:
    blocks = re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", teson(command, "--help"), re.M)
    return [
        Option(heading, re.sub(r" (Needs|Excludes): .*", "", usage), meaning)
        for heading, block in blocks
        if heading not in ("Environment", "Example")
        for usage, meaning in entries_of(block)
        if usage != "-h,--help" and meaning != "Has no effect"
    ]


def shared_options() -> list[Option]:
    counts = collections.Counter(each for name in JOB_COMMANDS for each in options_of(name))
    return [option for option, count in counts.items() if count > 1]


def option_lists(options: list[Option]) -> str:
    lists: dict[str, str] = collections.defaultdict(str)
    for option in options:
        # A command's positional arguments come first among its options.
        heading = "Options" if option.heading == "Positionals" else option.heading
        lists[heading] += f"- `{option.usage}`<br>{as_text(option.meaning)}\n"
    return "".join(f"\n**{heading}**\n\n{lines}" for heading, lines in lists.items())


def command_section(name: str, description: str, shared: list[Option]) -> str:
    help_text = teson(name, "--help")
    (usage,) = re.findall(r"^Usage: (.*)", help_text, re.M)
    (example,) = re.findall(r"^Example:\n  (.*)", help_text, re.M)
    section = f"\n## teson {name}\n\n{as_text(description)}.\n\n"
    section += f"```text\nUsage:   {usage}\nExample: {example}\n```\n"
    options = options_of(name)
    if names := ", ".join(f"`{each.name}`" for each in options if each in shared):
        section += f"\nThe command takes these [shared options](#shared-options): {names}.\n"
    return section + option_lists([each for each in options if each not in shared])


def commands_page() -> str:
    page = f"# Commands\n\n{GENERATED}\n\n{COMMANDS_OPENING}"
    shared = shared_options()
    for name, description in entries_of(teson("--help")):
        # The options of the last two are those of another launcher.
        if not name.startswith("-") and name not in ("accelerate", "deepspeed"):
            page += command_section(name, description, shared if name in JOB_COMMANDS else [])
    return f"{page}\n## Shared options\n{option_lists(shared)}"


def api_page() -> str:
    page = f"# Python API\n\n{GENERATED}\n\n`help(teson.train)` and the like show the same texts.\n"
    for heading, names in API.items():
        page += f"\n## {heading}\n" + "".join(map(docstrings.describe, names))
    return page


def variables(page: str) -> str:
    """Checks the described variables against the sources, and lists all the others."""
    found = {
        name
        for folder in ("teson", "python", "apps")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".h", ".cpp", ".py") and "test" not in str(path.relative_to(ROOT))
        for name in re.findall(r'"(TESON_\w+)"', path.read_text(encoding="utf-8"))
    }
    described = set(re.findall(r"TESON_\w+", page))
    if gone := described - found:
        names = ", ".join(sorted(gone))
        sys.exit(f"docs/reference/operations.md describes {names}, which no source uses")
    others = "".join(f"- `{name}`\n" for name in sorted(found - described))
    return f"{page}\n## Internal variables\n\nThese may change in any release.\n\n{others}"


GENERATORS = {
    ROOT / "docs/reference/configuration.md": lambda _page: teson("config", "--markdown"),
    ROOT / "docs/reference/operations.md": variables,
}
COMMITTED = {
    ROOT / "docs/reference/commands.md": commands_page,
    ROOT / "docs/reference/api.md": api_page,
}

if __name__ == "__main__":
    for path, write_page in COMMITTED.items():
        path.write_text(write_page(), encoding="utf-8")
