"""Digests of the files and environment variables that a script reads.

They tell a requeue from another experiment under the same command line. Rank 0 names the files
(../repetition.py). A variable counts if one of the files, or the command, mentions it.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from teson.torchrun import messages
from teson.torchrun.channel import Channel
from teson.torchrun.sampling import short_digest

_READ_BYTES_MAX = 1 << 20  # A larger file is known by its size and time.
_ENTRIES_MAX = 1000
_EXISTS = "exists"  # in place of the digest of a result
# Schedulers, launchers and terminals set these anew for each job, and credentials get renewed.
_OF_SESSION = re.compile(
    r"(SLURM|PET_|MASTER_|TESON_|OMPI_|PMI|PBS_|LSB_).*|(.*_)?(RANK|WORLD_SIZE|VISIBLE_DEVICES)"
    r"|.*(JOB_?(ID|NAME)|POD_(NAME|IP|UID)|NODE_NAME|TOKEN|SECRET|PASSWORD|_KEY|_KEY_ID)"
    r"|HOST(NAME)?|TMPDIR|PATH|DISPLAY|TERM|LINES|COLUMNS|_"
)


def _variables_in(text: str) -> dict[str, str]:
    if "BaseSettings" in text or ".upper()" in text:  # It may spell their names in lower case.
        text += text.upper()
    words = set(re.findall(r"\w+", text))
    return {
        f"${name}": short_digest(value)
        for name, value in os.environ.items()
        if name in words and not _OF_SESSION.fullmatch(name)
    }


def _digests_of(name: str) -> dict[str, str]:
    """Of a file and the variables that it mentions, or of a folder. Empty if it is neither."""
    path = Path(name)
    with contextlib.suppress(OSError):
        status = path.stat()
        if path.is_dir():
            entries = sorted(path.iterdir())
            sizes = [each.stat().st_size for each in entries[:_ENTRIES_MAX] if each.is_file()]
            return {name: short_digest((entries, sizes))}
        if status.st_size > _READ_BYTES_MAX:
            return {name: short_digest((status.st_size, status.st_mtime_ns))}
        if path.is_file():  # Reading a pipe would take the script's input away.
            data = path.read_bytes()
            text = "" if b"\0" in data else data.decode(errors="replace")
            return {name: short_digest(data)} | _variables_in(text)
    return {}


class InputRecorder:
    """Reports the digests of one attempt. Its methods wait for storage. One thread at a time."""

    def __init__(self, controller: Channel) -> None:
        self._controller = controller
        self._read: dict[str, str] = {}  # each real path, with the one that the script has used
        self._changed: set[str] = set()
        self._output_folders: set[str] = set()

    def compare(self, past: messages.Past, command: list[str]) -> list[str]:
        """Names the recorded inputs that differ now, and what a completed run has lost."""
        recorded = past["inputs"]
        if not recorded:  # Release 0.4 recorded none.
            return ["not recorded"] if past["was_completed"] else []
        # Any rank may have rewritten a checkpoint after rank 0 had read it, or listed its folder.
        saved = {Path(path) for save in past["saves"] for path in save["paths"]}
        outputs = saved | {folder for path in saved for folder in path.parents}
        here = f"{os.getcwd()}/"
        present = {name: "" for name in recorded if name.startswith("$")}
        present |= _variables_in(" ".join(command))
        gone = []
        for name in (name for name, digest in recorded.items() if digest and name.startswith("/")):
            real = Path(os.path.realpath(name))
            is_input = real not in outputs and saved.isdisjoint(real.parents)
            if name.startswith(here) and not os.path.lexists(name):
                gone.append(name)
            elif is_input and recorded[name] != _EXISTS:
                present |= _digests_of(name)
        changes = [name for name, digest in present.items() if recorded.get(name, "") != digest]
        # If the run goes on, each change counts once, even if the script never reads it again.
        self._send({name: present[name] for name in changes} | dict.fromkeys(gone, ""))
        changes += [f"{name} is gone" for name in gone if past["was_completed"]]
        return sorted(name.removeprefix(here) for name in changes)

    def begin(self, command: list[str]) -> None:
        """Native code may read the files that the command names, and a shell reads its script."""
        self._send(_variables_in(" ".join(command)))
        for word in filter(None, (each.rpartition("=")[2] for each in command)):
            self.on_access(messages.Accessed(os.path.abspath(word), is_changed=False))

    def on_access(self, access: messages.Accessed) -> None:
        """What the script changes is no input, and neither are the folders around it."""
        path = os.path.realpath(access.path)
        if access.is_changed:
            folders = set(map(str, Path(path).parents))
            self._changed.add(path)
            self._output_folders |= folders
            self._send({self._read.pop(each): "" for each in self._read.keys() & {path, *folders}})
        elif path not in self._changed and path not in self._output_folders:
            self._read[path] = access.path
            self._send(_digests_of(access.path))  # A link may lead elsewhere next time.

    def finish(self) -> None:
        """Notes the results. Outside the working directory, they may be this host's own caches."""
        results = (each for each in self._changed if each.startswith(f"{os.getcwd()}/"))
        self._send({path: _EXISTS if os.path.lexists(path) else "" for path in results})

    def _send(self, digests: dict[str, str]) -> None:
        for name, digest in digests.items():
            self._controller.send(messages.Input(name, digest))
