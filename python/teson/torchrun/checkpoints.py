"""Chooses the checkpoint to resume from. It goes by the saves that the controller has recorded,
newest first, since neither a name nor a time stamp shows that a checkpoint is complete."""

from __future__ import annotations

import glob
import os
import re
import shlex
import zipfile
from pathlib import Path

from teson.torchrun.channel import Message

_PATTERN = re.compile(r"(?<!\$)\{([^{}]+)\}")


def _has_its_end(path: str) -> bool:
    """A Trainer, a distributed checkpoint and torch.save each write an index last."""
    last = (Path(path, name) for name in ("trainer_state.json", ".metadata"))
    indexes = (file.stat() for file in last if file.is_file())  # perhaps of an earlier save
    is_indexed = any(each.st_size and each.st_mtime >= _changed(path) for each in indexes)
    return is_indexed or zipfile.is_zipfile(path)


def _changed(path: str) -> float:
    files = [each for each in (Path(path), *Path(path).rglob("*")) if each.is_file()]
    return max((file.stat().st_mtime for file in files), default=0)


def newest_complete(candidates: list[str], saves: list[Message]) -> str | None:
    real = {each: os.path.realpath(each) for each in sorted(candidates)}
    unfinished = set()
    has_renamed = False
    for save in saves:
        has_renamed |= save["complete"] and not any(map(os.path.exists, save["paths"]))
        for each, place in real.items():
            inside = [path for path in save["paths"] if f"{path}/".startswith(f"{place}/")]
            if inside and not save["complete"]:
                unfinished.add(each)
            elif inside and each not in unfinished and all(map(os.path.exists, inside)):
                if not has_renamed:
                    return each
    if not any(save["complete"] for save in saves):
        return None
    # The script has renamed its complete checkpoints, or replaced them with the newest.
    whole = [each for each in real if each not in unfinished or _has_its_end(each)]
    return max(filter(_changed, whole), key=_changed, default=None)


def resume_arguments(text: str, saves: list[Message]) -> list[str]:
    """The words of --resume, once there is a checkpoint. LookupError if a pattern matches none."""

    def choose(pattern: re.Match[str]) -> str:
        if found := newest_complete(glob.glob(pattern[1]), saves):
            return found
        raise LookupError(f"--resume is left out: no complete checkpoint matches {pattern[0]}")

    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ValueError(f"--resume: {error}") from None
    has_saved = any(save["complete"] for save in saves)
    earlier = [path for pattern in _PATTERN.findall(text) for path in glob.glob(pattern)]
    if earlier and not saves:
        raise LookupError(
            f"--resume is left out, since this run has not saved '{max(earlier)}'. To go on from "
            "it, stop now, and name it in the script's own arguments"
        )
    return [_PATTERN.sub(choose, word) for word in words if has_saved]
