"""Checks a command and its libraries' versions before the job is queued, without importing them."""

from __future__ import annotations

import os
import pathlib
import re
import shlex
import sys
from importlib import metadata

from . import Refusal

# These modules implement `torchrun` and `accelerate launch`.
_LAUNCHERS = """torch.distributed.run torch.distributed.launch accelerate.commands.launch
accelerate.commands.accelerate_cli""".split()


def entry_point(name: str) -> metadata.EntryPoint:
    """Returns a console command's entry point. Raises Refusal if this Python has none."""
    for package in metadata.distributions():
        for each in package.entry_points:
            if (each.group, each.name) == ("console_scripts", name):
                return each
    raise Refusal(
        f"there is no script '{name}', and {sys.executable} has no such command; name a Python "
        "file, without `python` before it, or give -m and a module"
    )


def package_of(command: list[str]) -> str:
    """Returns the top-level package of a module or a console command, or "" for a script.

    Raises Refusal for a launcher, which would train in processes that are no workers."""
    if os.path.isfile(command[0]):
        return ""
    module: str = command[1] if command[0] == "-m" else entry_point(command[0]).module
    if module in _LAUNCHERS:
        first = next((n for n, word in enumerate(command) if word.endswith(".py")), len(command))
        script = shlex.join(command[first:]) or "SCRIPT"
        raise Refusal(
            "`teson launch` starts the workers itself, so leave out the other launcher and its "
            f"options: `teson launch --replicas N {script}`. A script that needs several ranks "
            "runs under `teson torchrun` or `teson accelerate launch`"
        )
    return module.partition(".")[0]


def _uses_trainer(command: list[str]) -> bool:
    """Whether the command evidently relies on the integration of transformers.Trainer."""
    if package := package_of(command):
        return package in ("trl", "llamafactory", "swift", "axolotl")
    text = pathlib.Path(command[0]).read_bytes()
    return (
        b"Trainer(" in text and b"teson" not in text and bool(re.search(b"trl|transformers", text))
    )


def _check(command: list[str]) -> None:
    """Raises Refusal if the command does not exist, or a library that it needs is too old."""
    oldest = {"torch": (2, 7), "transformers": (5, 3) if _uses_trainer(command) else (0, 0)}
    for name, wanted in oldest.items():
        found = next(iter(metadata.distributions(name=name)), None)
        if found and tuple(map(int, re.findall(r"\d+", found.version)[:2])) < wanted:
            raise Refusal(
                f"`teson launch` needs {name} {wanted[0]}.{wanted[1]} or later, but "
                f"{sys.executable} has {found.version}. `teson torchrun --nproc-per-node N "
                f"{shlex.join(command)}` runs the job with the versions that it has"
            )


def main() -> None:
    """Prints the reason if the command in the arguments cannot run."""
    try:
        _check(sys.argv[1:])
    except Refusal as refusal:
        print("refused:", refusal, end="")
