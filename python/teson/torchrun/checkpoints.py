"""Chooses the checkpoint to resume from. The controller's records of saves go first, since neither
a name nor a time stamp shows that a checkpoint is complete."""

from __future__ import annotations

import glob
import os
import re
import shlex
from dataclasses import dataclass, field

from teson.common.kept_files import files_in
from teson.torchrun.messages import Message

_PATTERN = re.compile(r"(?<!\$)\{(#?)([^{}]+)\}")
_NO_PATTERN = "--resume"  # the choice where the script finds the path itself
_INDEXES = ("trainer_state.json", ".metadata")  # Their writers end with these files.
_SIZE_TOLERANCE = 0.01


class _Candidate:
    """`saves` are the run's, newest first."""

    def __init__(self, path: str, saves: list[Message]) -> None:
        self.path = path
        place = os.path.realpath(path)
        self._files = {file: file.lstat() for file in files_in(place)}
        self.size = sum(each.st_size for each in self._files.values())
        self.changed_ns = max((each.st_mtime_ns for each in self._files.values()), default=0)
        self.saves = [
            save
            for save in saves
            if any(f"{each}/".startswith(f"{place}/") for each in save["paths"])
        ]

    def seems_whole(self, previous: _Candidate | None) -> bool:
        if self.saves and self.saves[0]["complete"]:
            return True
        indexes = [status for file, status in self._files.items() if file.name in _INDEXES]
        if any(save["complete"] for save in self.saves):  # It was being overwritten.
            return all(each.st_mtime_ns >= self.changed_ns for each in indexes)
        if self.saves and not self.saves[0]["written"]:
            return False
        if previous is None:
            return True
        has_all_bytes = self.size >= (1 - _SIZE_TOLERANCE) * previous.size
        return has_all_bytes and len(self._files) >= len(previous._files)


def usable_checkpoints(paths: list[str], job: Message, stage: int | None = None) -> list[str]:
    """Those that this run has written, by whatever means, and that seem whole. Newest first.

    With a `stage`, those that another stage has overwritten are left out.
    """
    every = [_Candidate(path, job["saves"]) for path in sorted({*paths} - {*job["rejected"]})]
    recorded = [each for each in every if each.saves and each.size]
    recorded = [each for each in recorded if stage in (None, each.saves[0]["stage"])]
    recorded.sort(key=lambda each: (each.saves[0]["save"], each.size))
    since_ns = max([job["run_began_ns"], *(each.changed_ns for each in recorded)])
    unseen = [each for each in every if not each.saves and each.size and each.changed_ns > since_ns]
    unseen.sort(key=lambda each: each.changed_ns)
    # Another run may have written these, unless another program has renamed our newest one.
    if recorded and any(map(os.path.exists, job["saves"][0]["paths"])):
        unseen.clear()
    whole: list[_Candidate] = []
    for candidate in recorded + unseen:
        if candidate.seems_whole(previous=whole[-1] if whole else None):
            whole.append(candidate)
    return [each.path for each in reversed(whole)]


def _number_in(path: str, pattern: str) -> str:
    """The last number in the part that the pattern's wildcards match."""
    fixed = re.split(r"[*?\[\]]", pattern)
    numbers = re.findall("[0-9]+", path.removeprefix(fixed[0]).removesuffix(fixed[-1]))
    if not numbers:
        raise ValueError(f"--resume: expected a number for the * of '{pattern}', found '{path}'")
    return str(int(numbers[-1]))


def _parse(text: str) -> tuple[list[str], list[str]]:
    """Returns the words of --resume, and the patterns in them."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ValueError(f"--resume: {error}") from None
    for word in (each for each in words if each.count("{") > each.count("}")):
        raise ValueError(f"--resume: '{word}' lacks a closing brace; quote a pattern with spaces")
    return words, [match[2] for word in words for match in _PATTERN.finditer(word)]


def unmatched_patterns(job: Message) -> list[str]:
    patterns = _parse(job["options"]["resume"])[1]
    folder = glob.escape(job["folder"])  # The script may have left it.
    return [each for each in patterns if not glob.glob(os.path.join(folder, each))]


@dataclass
class Resume:
    words: list[str] = field(default_factory=list)
    chosen: list[str] = field(default_factory=list)
    has_earlier: bool = False
    warning: str = ""


def resume_arguments(job: Message) -> Resume:
    """The words of --resume, as soon as there may be a checkpoint."""
    words, patterns = _parse(job["options"]["resume"])
    if not patterns:
        is_due = words and job["may_have_saved"] and _NO_PATTERN not in job["rejected"]
        return Resume(words, chosen=[_NO_PATTERN]) if is_due else Resume()

    found = {pattern: usable_checkpoints(glob.glob(pattern), job) for pattern in patterns}
    for pattern in (each for each in patterns if not found[each]):
        if any(save["complete"] for save in job["saves"]):
            text = f"--resume is left out: no complete checkpoint matches {{{pattern}}}"
            return Resume(warning=text)
        if not job["may_have_saved"] and (earlier := glob.glob(pattern)):
            return Resume(
                warning=f"--resume is left out, since this run has not saved '{max(earlier)}'. To "
                "go on from it, stop now, and name it in the script's own arguments"
            )
        return Resume()

    def fill(match: re.Match[str]) -> str:
        path = found[match[2]][0]
        return _number_in(path, match[2]) if match[1] else path

    return Resume(
        words=[_PATTERN.sub(fill, word) for word in words],
        chosen=[paths[0] for paths in found.values()],
        has_earlier=all(len(paths) > 1 for paths in found.values()),
    )
