#!/usr/bin/env python3
"""Prints docs/reference/patches.md, from the tables of the Python package."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "python"))

from teson.common.dependency import Dependency, optional_groups  # noqa: E402

INTRODUCTION = """# Patched libraries

Tesón changes no installed file. In a job's own processes, it replaces the functions below, so look
here if you suspect a conflict with another tool. `tools/patches_page.py` generates this page.
"""
SECTIONS = {
    "teson.torchrun.patches": """## `teson torchrun`

If a library lacks one of these names, the job goes on with the warning "not checked in full".
`--resume-check=off` leaves the ranks unpatched. A backend of `torch.distributed` other than gloo
and NCCL gets a warning too, as does a flight recorder that Tesón cannot read.
""",
    "teson.launch.compat": """## `teson launch`

If a library lacks one of these names, the job stops with an error that gives the known versions.
""",
}


def describe(dependencies: list[Dependency]) -> list[str]:
    """Returns a list of patched names for each library and purpose."""
    lists: dict[str, list[str]] = {}
    for dependency in dependencies:
        heading = f"**{dependency.package} {dependency.versions}.** {dependency.purpose}".rstrip()
        for owner, names in dependency.names.items():
            if patched := [f"`{name[:-1]}`" for name in names.split() if name.endswith("=")]:
                line = f"- `{owner.replace(':', '.')}`: {', '.join(patched)}"
                lists.setdefault(heading, []).append(line)
    return ["\n".join([heading, "", *lines, ""]) for heading, lines in lists.items()]


def describe_losses(table: object) -> str:
    """Returns a list of the names that only cost a warning."""
    libraries: dict[str, list[str]] = {}
    for group in optional_groups(table):
        names = libraries.setdefault(group.package, [])
        for owner in group.names:
            read = [name for name in group.names[owner].split() if not name.endswith("=")]
            names += read if group.names[owner] else owner.split("|")
    lines = ["**Names that Tesón only reads.** If one is missing, a warning says what is lost.", ""]
    for library, names in libraries.items():
        if listed := ", ".join(f"`{name.removeprefix('self.')}`" for name in dict.fromkeys(names)):
            lines.append(f"- {library}: {listed}")
    return "\n".join([*lines, ""])


def main() -> None:
    parts = [INTRODUCTION]
    for module, heading in SECTIONS.items():
        parts.append(heading)
        table = importlib.import_module(module)
        dependencies = []
        for value in vars(table).values():
            entries = value if type(value) is tuple else [value]
            dependencies += [each for each in entries if isinstance(each, Dependency)]
        parts += describe(dependencies)
        parts.append(describe_losses(table))
    print("\n".join(parts), end="")


if __name__ == "__main__":
    main()
