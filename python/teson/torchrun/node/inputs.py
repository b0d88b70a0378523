"""Digests of the files and environment variables that a script reads.

The digests distinguish a requeue from another experiment under the same command line. Rank 0 names
the files (../repetition.py). A variable counts if one of the files, or the command, mentions it.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from pathlib import Path

from teson.torchrun import messages
from teson.torchrun.channel import Channel
from teson.torchrun.repetition import INSTALLED, released_version
from teson.torchrun.sampling import short_digest

_READ_BYTES_MAX = 1 << 20  # A larger file is known by its size and time.
_SIZES_MAX = 16  # the files measured in each folder, since a data set may have thousands
_RESULT = "result"  # The record of a file that the script has written begins with this word.
_WINDOWS = 16  # the number of places at which a result's contents are sampled
_WINDOW_BYTES = 4096
_RANKS = "the number of ranks"
# Schedulers, launchers and terminals set these variables for each job, and credentials change.
_OF_SESSION = re.compile(
    r"(SLURM|PET_|MASTER_|TESON_|OMPI_|PMI|PBS_|LSB_).*|.*VISIBLE_DEVICES"
    r"|((LOCAL|NODE|GROUP|ROLE|MACHINE|GLOBAL)_)?(RANK|WORLD_SIZE)"
    r"|.*(JOB_?(ID|NAME)|POD_(NAME|IP|UID)|NODE_NAME|SECRET|PASSWORD)"
    r"|.*(HF|HUB|AUTH|ACCESS|API|SESSION|SECRET|PRIVATE)_(TOKEN|KEY|KEY_ID)"
    r"|HOST(NAME)?|TMPDIR|PATH|DISPLAY|TERM|LINES|COLUMNS|_"
)
# `accelerate launch` passes its options in these variables, which no script mentions.
_OF_ACCELERATE = ("ACCELERATE_", "FSDP_", "PARALLELISM_CONFIG_")


def _variables_in(text: str) -> dict[str, str]:
    if "BaseSettings" in text or ".upper()" in text:  # The code may spell names in lower case.
        text += text.upper()
    words = set(re.findall(r"\w+", text))
    return {
        f"${name}": short_digest(value)
        for name, value in os.environ.items()
        if name in words and not _OF_SESSION.fullmatch(name)
    }


def _variables_of(command: list[str]) -> dict[str, str]:
    of_launcher = (name for name in os.environ if name.startswith(_OF_ACCELERATE))
    return _variables_in(" ".join([*command, *of_launcher]))


def _size_of_file(path: Path) -> int | None:
    """Returns a file's size, or None for a folder or a broken link."""
    with contextlib.suppress(OSError):
        status = path.stat()
        return status.st_size if stat.S_ISREG(status.st_mode) else None
    return None


def _digests_of_installed(path: Path, folder: str, package: str) -> dict[str, str]:
    """Leaves out times and variables: each job may install anew, and libraries mention many."""
    with contextlib.suppress(OSError):
        size = path.stat().st_size
        if path.is_file():
            return {str(path): short_digest(size if size > _READ_BYTES_MAX else path.read_bytes())}
        if path == Path(folder, package):
            return {str(path): short_digest(released_version(folder, package))}
    return {}


def _digests_of(name: str) -> dict[str, str]:
    """Returns the digests of a folder, or of a file and the variables that the file mentions."""
    path = Path(name)
    if found := INSTALLED.match(name):
        return _digests_of_installed(path, *found.groups())
    with contextlib.suppress(OSError):
        status = path.stat()
        if path.is_dir():
            entries = sorted(path.iterdir())
            sizes = list(map(_size_of_file, entries[:: len(entries) // _SIZES_MAX + 1]))
            return {name: short_digest((entries, sizes))}
        if status.st_size > _READ_BYTES_MAX:
            return {name: short_digest((status.st_size, status.st_mtime_ns))}
        if path.is_file():  # Reading a pipe would take the script's input away.
            data = path.read_bytes()
            text = "" if b"\0" in data else data.decode(errors="replace")
            return {name: short_digest(data)} | _variables_in(text)
    return {}


def _describe_result(path: str, length: int | None = None) -> str:
    """Samples a file's first `length` bytes, by default all. Returns "" for a missing file.

    The file's time is not used, since copying the folder or fetching it from a bucket changes that.
    """
    windows = []
    with contextlib.suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb", buffering=0) as file:
                length = os.fstat(file.fileno()).st_size if length is None else length
                for start in range(0, length, max(length // _WINDOWS, _WINDOW_BYTES)):
                    windows.append(
                        os.pread(file.fileno(), min(_WINDOW_BYTES, length - start), start)
                    )
    return f"{_RESULT} {length or 0} {short_digest(windows)}" if os.path.lexists(path) else ""


def _is_overwritten(path: str, record: str) -> bool:
    """Returns whether a result differs from its record.

    A file that has only grown does not count, since a shell or a tracker may append to a log.
    """
    return _describe_result(path, length=int(record.split()[1])) not in (record, "")


class InputRecorder:
    """Reports the digests of one attempt's inputs.

    The methods may block on storage, and only one thread at a time may call them.
    """

    def __init__(self, controller: Channel) -> None:
        self._controller = controller
        self._read: dict[str, str] = {}  # each real path, with the one that the script has used
        self._changed: set[str] = set()
        self._written_back: set[str] = set()  # files that were read and then changed
        self._output_folders: set[str] = set()

    def compare(self, past: messages.Past, command: list[str], ranks: str) -> list[str]:
        """Names the recorded inputs that differ now, and what a completed run has lost."""
        recorded = past["inputs"]
        if not recorded:  # Release 0.4 recorded none.
            return ["not recorded"] if past["was_completed"] else []
        # Any rank may have rewritten a checkpoint after rank 0 had read it, or listed its folder.
        saved = {Path(path) for save in past["saves"] for path in save["paths"]}
        outputs = saved | {folder for path in saved for folder in path.parents}
        here = f"{os.getcwd()}/"
        present = {name: "" for name in recorded if name.startswith("$")}
        present |= _variables_of(command)
        if past["was_completed"]:  # An interrupted job may go on with another size.
            present[_RANKS] = ranks
        # Elsewhere, a result may be one of this host's own caches.
        result_folders = (here, *(f"{os.path.dirname(save['name'])}/" for save in past["saves"]))
        gone = []
        for name in (name for name, digest in recorded.items() if digest and name.startswith("/")):
            real = Path(os.path.realpath(name))
            is_input = real not in outputs and saved.isdisjoint(real.parents)
            if INSTALLED.match(name) and not past["was_completed"]:
                continue  # An upgrade may be the fix for what has interrupted the run.
            if name.startswith(here) and not os.path.lexists(name):
                gone.append(name)
            elif recorded[name].startswith(_RESULT):
                # Another command may have used the same output folder since.
                is_compared = past["was_completed"] and name.startswith(result_folders)
                if is_compared and _is_overwritten(name, recorded[name]):
                    present[name] = ""
            elif is_input:
                present |= _digests_of(name)
        changes = [name for name, digest in present.items() if recorded.get(name, "") != digest]
        # If the run goes on, each change counts once, even if the script never reads it again.
        self._send({name: present[name] for name in changes} | dict.fromkeys(gone, ""))
        changes += [f"{name} is gone" for name in gone if past["was_completed"]]
        return sorted(name.removeprefix(here) for name in changes)

    def begin(self, command: list[str], ranks: str, run_folder: str) -> None:
        """Records the command's variables, the job's size, and each file that the command names.

        Rank 0 would miss such a file if native code or a shell reads it.
        """
        run = Path(os.path.realpath(run_folder))
        self._output_folders |= set(map(str, (run, *run.parents)))
        self._send(_variables_of(command) | {_RANKS: ranks})
        for word in filter(None, (each.rpartition("=")[2] for each in command)):
            self.on_access(messages.Accessed(os.path.abspath(word), is_changed=False))

    def on_access(self, access: messages.Accessed) -> None:
        """Records a path that was read. A changed file and its parent folders are no inputs."""
        path = os.path.realpath(access.path)
        if access.is_changed:
            folders = set(map(str, Path(path).parents))
            self._changed.add(path)
            if path in self._read:
                self._written_back.add(path)
            self._output_folders |= folders
            self._send({self._read.pop(each): "" for each in self._read.keys() & {path, *folders}})
        elif path not in self._changed and path not in self._output_folders:
            self._read[path] = access.path
            self._send(_digests_of(access.path))  # A link may lead elsewhere next time.

    def finish(self) -> None:
        """Records the results. A file that was read and rewritten is the next start's input."""
        self._send({path: _describe_result(path) for path in self._changed})
        for path in self._written_back:
            self._send(_digests_of(path))

    def _send(self, digests: dict[str, str]) -> None:
        for name, digest in digests.items():
            self._controller.send(messages.Input(name, digest))
