"""Finds the mount of a path without touching its file system, which may have stalled."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import NamedTuple

# On these file systems, all hosts see at once which file a name leads to. An NFS client caches
# names for up to a minute, and so would open the old file while a hard link keeps that file alive.
_COHERENT = "ext2 ext3 ext4 xfs btrfs zfs f2fs tmpfs overlay lustre gpfs ceph".split()


class Mount(NamedTuple):
    folder: Path
    is_coherent: bool


@functools.lru_cache(64)
def mount_of(path: Path) -> Mount:
    """Returns the mount of `path`, which must contain no symbolic links.

    Files can be renamed or linked only within one mount.
    """
    types = {}
    for line in Path("/proc/self/mounts").read_text(errors="surrogateescape").splitlines():
        _, escaped, kind, *_ = line.split(" ")
        types[re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), escaped)] = kind
    folder = next((each for each in (path, *path.parents) if str(each) in types), Path("/"))
    return Mount(folder, is_coherent=types.get(str(folder)) in _COHERENT)
