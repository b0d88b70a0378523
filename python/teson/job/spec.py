"""What a job asks for, and the JSON file in which jobs are saved."""

from __future__ import annotations

import dataclasses
import json
import os
import pathlib
import secrets
import shlex
from collections.abc import Mapping
from typing import Any, NamedTuple

DEFAULT_JOB_PATH = ".monarch/job_state.pkl"  # Monarch's name, which programs spell out
IDLE_SECONDS, IDLE_SECONDS_MAX = 3600, 86_400
_FORMAT = "teson.job 1"


def tool_command(*words: str) -> str:
    """Returns the command that lists or cancels allocations, for messages."""
    # Plain Python may not find the package that `teson run` has given this program.
    python = ["teson", "run"] if "TESON_ACTOR_HOSTS" in os.environ else ["python"]
    return shlex.join([*python, "-m", "teson.job", *words])


@dataclasses.dataclass
class Spec:
    """Two jobs with equal specifications can use the same allocation."""

    kind: str  # the name of the job's class
    meshes: Mapping[str, int] = dataclasses.field(default_factory=dict)  # their numbers of hosts
    spares: int = 0
    idle_timeout: int = IDLE_SECONDS
    options: dict[str, Any] = dataclasses.field(default_factory=dict)  # of this kind, as JSON
    # How a program uses the hosts, such as `health`. The next program may choose otherwise.
    settings: dict[str, Any] = dataclasses.field(default_factory=dict, compare=False)

    def __post_init__(self) -> None:
        _check_number("spares", self.spares, 0, 100_000)
        _check_number("idle_timeout", self.idle_timeout, 1, IDLE_SECONDS_MAX)
        if not isinstance(self.meshes, Mapping):
            raise TypeError(
                f"meshes: expected a dict such as {{'trainers': 2}}, found {self.meshes!r}"
            )
        meshes, self.meshes = self.meshes, {}
        for name, count in meshes.items():
            self.add_mesh(name, count)

    def add_mesh(self, name: str, count: int) -> None:
        if not isinstance(name, str):
            raise ValueError(f"meshes: expected a name such as 'trainers', found {name!r}")
        _check_number(f"the hosts of mesh {name!r}", count, 1, 100_000)
        self.meshes = {**self.meshes, name: count}

    @property
    def host_count(self) -> int:
        """Leaves out the spares."""
        return sum(self.meshes.values())

    def first_host(self, mesh: str) -> int:
        names = list(self.meshes)
        return sum(self.meshes[name] for name in names[: names.index(mesh)])

    def differences(self, wanted: Spec) -> str:
        left_out = {"options": None, "settings": None}
        old, new = ({**vars(each), **each.options, **left_out} for each in (self, wanted))
        names = ["kind"] if self.kind != wanted.kind else [n for n in new if old.get(n) != new[n]]
        # The values of `env` may be secrets.
        return "; ".join(
            "another env" if name == "env" else f"{name}={old.get(name)!r}, not {new[name]!r}"
            for name in names
        )


class Saved(NamedTuple):
    spec: Spec
    folder: str | None  # of its allocation


def encode(jobs: list[Saved]) -> bytes:
    entries = [{**vars(job.spec), "folder": job.folder} for job in jobs]
    return json.dumps({"format": _FORMAT, "jobs": entries}, indent=1).encode()


def decode(data: bytes, source: str) -> list[Saved]:
    """Returns at least one job. `source` names the data in errors."""
    try:
        content = json.loads(data)
        jobs = [_decode_job(**entry) for entry in content["jobs"]]
        if content["format"] == _FORMAT and jobs:
            return jobs
    except (ValueError, TypeError, KeyError, RecursionError):
        pass
    if data.startswith(b"\x80"):
        raise ValueError(
            f"{source} is a pickle, as Monarch writes it, and Tesón cannot use Monarch's workers; "
            "cancel that job, and remove the file"
        )
    raise ValueError(
        f"{source} holds no job that this version of Tesón has saved; cancel what "
        f"`{tool_command()}` still lists, and remove the file"
    )


def write_private(path: str | os.PathLike[str], data: bytes) -> None:
    """Replaces the file atomically, with one that only its owner can read."""
    target = pathlib.Path(os.path.realpath(path))
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_name(f"{target.name}.{secrets.token_hex(4)}")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
    temporary.replace(target)


def make_folder(path: str | os.PathLike[str], mode: int = 0o777) -> None:
    try:
        os.makedirs(path, mode, exist_ok=True)
    except OSError as error:
        raise type(error)(
            f"cannot create '{path}' for a job's files: {error.strerror}; run the program in a "
            "working directory that you can write to, and that the hosts share"
        ) from None


def _decode_job(kind: object, folder: object, options: object, **fields: Any) -> Saved:
    if not isinstance(kind, str) or not isinstance(options, dict):
        raise TypeError
    if folder is not None and not isinstance(folder, str):
        raise TypeError
    spec = Spec(kind, options=options, **fields)
    if not isinstance(spec.settings, dict):
        raise TypeError
    return Saved(spec, folder)


def _check_number(what: str, value: object, least: int, most: int) -> None:
    if type(value) is not int or not least <= value <= most:
        raise ValueError(f"{what}: expected an integer from {least} to {most}, found {value!r}")
