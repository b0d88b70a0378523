"""`python -m teson.job`: lists and cancels the allocations that programs have left running."""

from __future__ import annotations

import argparse
import pathlib
import sys

from .allocation import Allocation
from .folder import ALLOCATIONS, Folder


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
    raise ValueError(f"there is no allocation '{name}'; `python -m teson.job` lists them")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m teson.job",
        description="List or cancel the allocations that were requested in this folder",
    )
    parser.add_argument("action", nargs="?", choices=["list", "kill"], default="list")
    parser.add_argument("allocations", nargs="*", help="their names or folders (default: all)")
    arguments = parser.parse_args()
    try:
        every = sorted(file.parent for file in pathlib.Path(ALLOCATIONS).glob("*/job.json"))
        folders = [_named_folder(name) for name in arguments.allocations] or every
        allocations = [Allocation(Folder(str(folder.absolute()))) for folder in folders]
        running = [allocation for allocation in allocations if _may_run(allocation)]
        for allocation in running:
            if arguments.action == "kill":
                allocation.release()
                print(f"cancelled {allocation}")
            else:
                spec = allocation.spec
                print(
                    f"{allocation.folder.name}  {allocation}  {spec.meshes}  spares={spec.spares}"
                )
    except (OSError, RuntimeError, ValueError) as error:
        sys.exit(f"teson: {error}")
    if not running:
        print("no allocation is running")


if __name__ == "__main__":
    main()
