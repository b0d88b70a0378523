"""Where snapshots are staged and stored, and how a rank's part gets from one to the other."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import zlib
from collections.abc import Iterable
from pathlib import Path

from teson.common.cache import make_private_folder
from teson.common.cgroups import memory_cgroups, sum_in
from teson.common.replacing import write_json
from teson.torchrun.files.mounts import mount_of

MEMORY = Path("/dev/shm")
_CHUNK_BYTES = 4 << 20


def staging_prefix(kept: str) -> str:
    """Returns the prefix of a run's folders in MEMORY. `kept` identifies the run."""
    return f"teson-snapshot-{zlib.crc32(os.fsencode(kept)):08x}-"


def choose_folder(run: Path, output: Path, may_leave_run: bool) -> Path | None:
    """Returns a folder for snapshots on the checkpoints' file system, if there is one.

    The folder is never inside `output`: many scripts upload their output, or refuse to start if
    they find other files there.
    """
    output = output.resolve()
    present = next(each for each in (output, *output.parents) if each.exists())
    folders = [run / "snapshots"] if mount_of(run) == mount_of(output) else []
    if may_leave_run:
        folders += [run / "snapshots", output.parent / ".teson-snapshots"]
    for folder in folders:
        is_writable = os.access(folder.parent, os.W_OK)
        if is_writable and folder.parent.stat().st_dev == present.stat().st_dev:
            return folder
    return None


def free_memory() -> int:
    """Returns the bytes that MEMORY can take. Files there also count against cgroup limits."""
    if not os.access(MEMORY, os.W_OK):
        return 0
    free = [shutil.disk_usage(MEMORY).free, sum_in(Path("/proc/meminfo"), "MemAvailable:") << 10]
    for group, is_version_1 in memory_cgroups():
        with contextlib.suppress(OSError, ValueError):  # This cgroup has no limit.
            limit = group / ("memory.limit_in_bytes" if is_version_1 else "memory.max")
            used = "total_rss|total_shmem" if is_version_1 else "anon|shmem"
            free.append(int(limit.read_text()) - sum_in(group / "memory.stat", used))
    return min(free)


def _checksum(path: Path) -> int:
    checksum = 0
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            checksum = zlib.crc32(chunk, checksum)
    return checksum


class Part:
    """The files that one rank has written into the folder `staged`."""

    def __init__(self, staged: Path) -> None:
        self._staged = staged
        self._files = {
            str(path.relative_to(staged)): path.open("rb")
            for path in staged.rglob("*")
            if path.is_file()
        }
        self.size = sum((staged / name).stat().st_size for name in self._files)
        if staged.parent == MEMORY:  # Without their names, the files end with this process.
            shutil.rmtree(staged)

    def store(self, snapshot: Path, rank: int, needs: list[str]) -> None:
        """Moves the files to `snapshot`, and writes a list of their checksums last.

        The snapshot is valid only while the paths in `needs` exist.
        """
        checksums = {}
        make_private_folder(snapshot)  # It may lie outside the run folder.
        while self._files:
            name, file = self._files.popitem()
            source = Path(f"/proc/self/fd/{file.fileno()}")
            target = snapshot / name
            with file:
                checksums[name] = _checksum(source)
                target.parent.mkdir(parents=True, exist_ok=True)
                if self._staged.parent == MEMORY:
                    shutil.copyfile(source, target)
                    os.truncate(source, 0)  # A forked data loader may have it open too.
                else:
                    shutil.move(self._staged / name, target)
            with target.open("rb") as stored:
                os.fsync(stored.fileno())
        write_json(snapshot / f"rank-{rank}.json", {"checksums": checksums, "needs": needs})


def verify_part(snapshot: Path, rank: int) -> None:
    """Checks a rank's files, and raises OSError or ValueError for a missing or damaged file.

    A Trainer would silently ignore a missing file.
    """
    listing = json.loads((snapshot / f"rank-{rank}.json").read_text())
    for path in listing["needs"]:
        if not os.path.exists(path):
            raise ValueError(f"'{path}' has been deleted since")
    for name, checksum in listing["checksums"].items():
        if _checksum(snapshot / name) != checksum:
            raise ValueError(f"'{name}' is damaged")


def remove(folders: Iterable[Path], is_first_node: bool = True) -> None:
    """Removes folders that several nodes may be removing at once.

    The fastest node renames a folder and deletes it. If the mount cannot rename, all nodes delete.
    The first node also finishes a removal that a failure has interrupted.
    """
    for folder in folders:
        aside = f"{folder}.removing"
        with contextlib.suppress(OSError):
            shutil.rmtree(folder.rename(aside), ignore_errors=True)
        shutil.rmtree(folder, ignore_errors=True)
        if is_first_node:
            shutil.rmtree(aside, ignore_errors=True)
