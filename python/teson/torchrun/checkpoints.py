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
    return any(file.is_file() and file.stat().st_size for file in last) or zipfile.is_zipfile(path)


def _changed(path: str) -> float:
    files = [each for each in (Path(path), *Path(path).rglob("*")) if each.is_file()]
    return max((file.stat().st_mtime for file in files), default=0)


def newest_complete(candidates: list[str], saves: list[Message]) -> str | None:
    real = {each: os.path.realpath(each) for each in sorted(candidates)}
    unfinished = set()
    for save in saves:
        for each, place in real.items():
            inside = [path for path in save["paths"] if f"{path}/".startswith(f"{place}/")]
            if inside and not save["complete"]:
                unfinished.add(each)
            elif inside and each not in unfinished and all(map(os.path.exists, inside)):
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
    return [_PATTERN.sub(choose, word) for word in words if has_saved]
