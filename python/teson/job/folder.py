"""The folder of an allocation, which its hosts and all its programs share."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import secrets
import shlex
from collections.abc import Mapping
from typing import Any

from teson.program import PROGRAM

from .spec import Saved, Spec, decode, encode, make_folder, tool_command, write_private
from .variables import digests

ALLOCATIONS = ".monarch/allocations"
# In the program of a batch job: the folder of its allocation.
BATCH_VARIABLE = "TESON_BATCH_ALLOCATION"
_LOG_LINES = 5


class Folder:
    """Holds these files. Only its owner may write there, since agents obey the attachment.

    job.json           the specification
    handle.json        how the launcher finds the agents again
    variables.json     digests of the variables that the agents have inherited
    batch              exists if the allocation runs its own program
    host-N.version     what `teson --version` says on host N, once its agent has started
    host-N.log, .pid   that agent's output, and outside SLURM its process number
    srun.log           what SLURM says about the agents
    lock, attachment   of the attached program (teson/hosts/allocation.h)
    released           exists once the allocation is known to have ended
    """

    def __init__(self, path: str) -> None:
        self.path = pathlib.Path(path)
        self.name = self.path.name
        status = self.path.stat()
        if status.st_uid != os.geteuid() or status.st_mode & 0o022:
            raise PermissionError(
                f"'{path}' belongs to another user, or others can write there and so run code on "
                "its hosts; expected a folder of your own with mode 700"
            )
        record = self.path / "job.json"
        try:
            self.spec = decode(record.read_bytes(), "")[0].spec
        except ValueError:
            raise ValueError(
                f"'{record}' is damaged, or from another version of Tesón; remove its folder, and "
                "cancel the job with scancel, or let its hosts end after their idle timeout"
            ) from None
        self._is_released = False  # This outlasts the removal of the folder.

    @staticmethod
    def create(parent: str, spec: Spec, is_batch: bool) -> Folder:
        path = pathlib.Path(parent, ALLOCATIONS, secrets.token_hex(4))
        make_folder(path, 0o700)
        if is_batch:
            (path / "batch").touch()
        write_private(path / "job.json", encode([Saved(spec, str(path))]))
        return Folder(str(path))

    @property
    def kill_command(self) -> str:
        return tool_command("kill", str(self.path))

    @property
    def is_batch(self) -> bool:
        return (self.path / "batch").exists()

    @property
    def runs_this_program(self) -> bool:
        """Is true in the program of a batch job."""
        return os.environ.get(BATCH_VARIABLE) == str(self.path)

    @property
    def is_released(self) -> bool:
        return self._is_released or (self.path / "released").exists()

    def mark_released(self) -> None:
        self._is_released = True
        with contextlib.suppress(FileNotFoundError):
            (self.path / "released").touch()
            (self.path / "attachment").unlink()

    @property
    def handle(self) -> dict[str, Any]:
        """Is empty until the launcher has set it. A launcher can end its agents without it."""
        try:
            return self._read("handle.json")
        except RuntimeError:
            return {}

    def set_handle(self, **handle: object) -> None:
        write_private(self.path / "handle.json", json.dumps(handle).encode())

    @property
    def inherited_digests(self) -> dict[str, str]:
        return self._read("variables.json")

    def set_inherited(self, variables: Mapping[str, str]) -> None:
        write_private(self.path / "variables.json", json.dumps(digests(variables)).encode())

    def agent_command(self, rank: str, *options: str) -> str:
        """Returns a shell command that ends by executing an agent. `rank` may be a variable."""
        teson, path = shlex.quote(str(PROGRAM)), shlex.quote(str(self.path))
        return (
            f"exec >>{path}/host-{rank}.log 2>&1; {teson} --version >{path}/host-{rank}.version; "
            f"exec {teson} host --join {path} --rank {rank} --give-up {self.spec.idle_timeout} "
            + shlex.join(options)
        )

    def agent_versions(self) -> dict[int, str]:
        """Returns the version of each agent that has started, by rank."""
        found = {
            int(file.stem.removeprefix("host-")): file.read_text(errors="replace").strip()
            for file in self.path.glob("host-*.version")
        }
        return {rank: version for rank, version in found.items() if version}

    def last_output(self, name: str) -> str:
        """Returns the end of a log, for the end of an error message."""
        log = self.path / name
        with contextlib.suppress(OSError):
            if lines := log.read_text(errors="replace").splitlines()[-_LOG_LINES:]:
                return "\n  ".join([f"\nThe last lines of '{log}':", *lines])
        return ""

    def _read(self, name: str) -> dict[str, Any]:
        try:
            return dict(json.loads((self.path / name).read_bytes()))
        except FileNotFoundError:
            return {}
        except (TypeError, ValueError):
            raise RuntimeError(
                f"'{self.path / name}' is damaged; cancel the job with `{self.kill_command}`"
            ) from None
