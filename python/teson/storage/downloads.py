"""Local copies of corpora and models that are in a bucket."""

from __future__ import annotations

import fnmatch
import os
import pathlib
import re
import sys
from collections.abc import Callable

from teson.common.problems import InputError
from teson.common.replacing import replacing

from . import objects


def _matches(key: str, pattern: str) -> bool:
    """As in a shell, where a pattern that fits a folder takes all in it."""
    parts, wanted = key.split("/"), pattern.split("/") if pattern else []
    return len(parts) >= len(wanted) and all(map(fnmatch.fnmatchcase, parts, wanted))


def download(
    url: str, folder: pathlib.Path, is_wanted: Callable[[str], bool] = lambda _: True
) -> pathlib.Path:
    """Brings an object, a folder or a pattern's matches up to date, and returns the local name."""
    bucket, key = objects.split(url)
    root = folder / bucket.replace("://", "/")
    fixed = re.sub(r"/?[^/]*[*\[].*", "", key)
    found = [each for each in objects.walk(f"{bucket}/{fixed}") if _matches(each["path"], key)]
    if not found and fixed == key:
        stem = re.sub(r"\.(bin|idx)$", "", key)  # Megatron's two files go together
        heads = (objects.head(f"{bucket}/{name}") for name in {key, f"{stem}.bin", f"{stem}.idx"})
        found = list(filter(None, heads))
    # Consoles mark a folder with an empty object.
    files = {
        root / each["path"]: each for each in found if each["size"] and is_wanted(each["path"])
    }
    if not files:
        raise InputError(f"there is nothing at '{url}'; check the bucket and the path")
    for path in (root / fixed).rglob("*"):
        if path.is_file() and path not in files and _matches(str(path.relative_to(root)), key):
            path.unlink()
    for path, each in files.items():
        stamp = (each["size"], int(each["last_modified"].timestamp()))
        if path.exists() and (path.stat().st_size, int(path.stat().st_mtime)) == stamp:
            continue
        print(f"downloading '{bucket}/{each['path']}'", file=sys.stderr)
        with replacing(path, is_shared=True) as file:
            objects.read(f"{bucket}/{each['path']}", 0, each["size"], file.write)
            file.flush()
            os.utime(file.fileno(), (stamp[1], stamp[1]))
    return root / key
