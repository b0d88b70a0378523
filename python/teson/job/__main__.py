"""`python -m teson.job`: lists and cancels the allocations that programs have left running."""

from __future__ import annotations

import argparse
import pathlib
import sys

from .allocation import Allocation
from .folder import ALLOCATIONS, Folder
from .spec import tool_command


def _may_run(allocation: Allocation) -> bool:
    try:
        return allocation.is_running()
    except RuntimeError as error:
        print(f"teson: {error}", file=sys.stderr)
        return True


def _named_folder(name: str) -> pathlib.Path:
    for folder in pathlib.Path(ALLOCATIONS, name), pathlib.Path(name):
        if (folder / "job.json").is_file():
            return folder
    raise ValueError(f"there is no allocation '{name}'; `{tool_command()}` lists them")


def _list_or_kill(name: str, action: str) -> bool:
    """Returns whether the allocation was running."""
    allocation = Allocation(Folder(str(_named_folder(name).resolve())))
    if not _may_run(allocation):
        return False
    if action == "kill":
        allocation.release()
        print(f"cancelled {allocation}")
    else:
        spec = allocation.spec
        print(f"{allocation.folder.name}  {allocation}  {spec.meshes}  spares={spec.spares}")
    return True


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m teson.job",
        description="List or cancel the allocations that were requested in this folder",
    )
    parser.add_argument("action", nargs="?", choices=["list", "kill"], default="list")
    parser.add_argument("allocations", nargs="*", help="their names or folders (default: all)")
    arguments = parser.parse_args()
    every = sorted(file.parent.name for file in pathlib.Path(ALLOCATIONS).glob("*/job.json"))
    has_failed = has_found = False
    # An error about one allocation must not leave the others running.
    for name in arguments.allocations or every:
        try:
            has_found |= _list_or_kill(name, arguments.action)
        except (OSError, RuntimeError, ValueError) as error:
            print(f"teson: {error}", file=sys.stderr)
            has_failed = True
    if has_failed:
        sys.exit(1)
    if not has_found:
        print("no allocation is running")


if __name__ == "__main__":
    main()
