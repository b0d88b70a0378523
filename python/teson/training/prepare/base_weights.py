"""Makes a train.init_from that workers cannot read into a folder of safetensors."""

from __future__ import annotations

import hashlib
import json
import os
import pathlib
import re
import shutil

from teson.common.problems import InputError


def _download(url: str, folder: pathlib.Path) -> pathlib.Path | None:
    """None for a run or a checkpoint, which workers read where it is."""
    from teson.storage import objects
    from teson.storage.downloads import download

    names = objects.children(url)
    if names.keys() & {"manifest.json", "run"} or any(name.startswith("inc-") for name in names):
        return None
    if not names and not objects.head(url):
        return None  # it may be RUN/best
    if "config.json" not in names:
        return download(url, folder)
    # A Trainer's folder also has its optimizer and earlier checkpoints.
    depth = len(pathlib.PurePath(objects.split(url)[1]).parts)
    return download(
        url, folder, lambda key: key.count("/") == depth and not key.endswith((".pt", ".pth"))
    )


def _is_safetensors(path: pathlib.Path) -> bool:
    with path.open("rb") as file:
        return file.read(9)[8:] == b"{"


def provide(source: str, target: pathlib.Path) -> None:
    """`target` holds the model afterwards, unless workers can read `source` itself."""
    target.parent.mkdir(parents=True, exist_ok=True)
    path = _download(source, target.parent) if re.match(r"\w+://", source) else pathlib.Path(source)
    if path is None:  # What was there before must not take its place.
        target.unlink() if target.is_symlink() else shutil.rmtree(target, ignore_errors=True)
        return
    if path.is_dir() and not (path / ".metadata").exists():
        if not target.is_symlink():
            shutil.rmtree(target, ignore_errors=True)
            target.symlink_to(os.path.relpath(path, target.parent))
        return
    files = sorted(path.iterdir()) if path.is_dir() else [path]
    stamps = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    stamp = target / hashlib.sha256(json.dumps(stamps).encode()).hexdigest()[:16]
    if stamp.exists():
        return
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    try:
        if path.is_file() and _is_safetensors(path):
            (target / "model.safetensors").symlink_to(path.absolute())
        else:
            from .torch_files import convert

            convert(path, target / "model.safetensors")
    except InputError:
        shutil.rmtree(target)
        raise
    stamp.touch()
