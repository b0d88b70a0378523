"""All that a replicated actor's program knows of its `teson launch`: options, signals and files."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import IO, Any, NamedTuple

from teson.program import PROGRAM, config_value, program_environment, stop_with_parent

from .settings import Settings

_INTERRUPTED = 130  # the exit status after a signal
_ANSWER_BYTES_MAX = 1 << 30
_CHECKPOINT = re.compile(r"inc-(\d+)-step-(\d+)")
_REWINDING = re.compile(r"(--rewind( STEP)?|rewind=(STEP)?)(, or (--start-anew|start_anew=True))?")

Ask = Callable[..., Awaitable[dict[str, Any]]]


class Checkpoint(NamedTuple):
    """A finished checkpoint (docs/formats/checkpoint.md). The job may remove it at any time."""

    incarnation: int
    step: int
    path: Path

    def size(self) -> int:
        with contextlib.suppress(OSError):
            return sum(each.stat().st_size for each in self.path.iterdir())
        return 0

    def is_trusted(self) -> bool:
        """Whether a failed audit would roll back no further than to this checkpoint."""
        with contextlib.suppress(OSError, ValueError, LookupError):
            manifest = json.loads((self.path / "manifest.json").read_bytes())
            audited = manifest["checkpoint"]["meta"]["counters"].get("audited_step", self.step)
            return bool(audited >= self.step or (self.path / "audited").exists())
        return False


def checkpoints_in(folder: Path) -> list[Checkpoint]:
    """The newest comes last."""
    matches = ((_CHECKPOINT.fullmatch(path.name), path) for path in folder.glob("inc-*"))
    return sorted(Checkpoint(int(each[1]), int(each[2]), path) for each, path in matches if each)


class JobClient:
    """Starts and steers one job at a time. Any client of the same settings can watch that job."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._run_dir = Path(settings.run_dir)
        self._error_file = self._run_dir / "journal/job_error"
        self._process: subprocess.Popen[bytes] | None = None
        self._earlier_summary: dict[str, Any] = {}

    def start(
        self,
        options: list[str],
        in_container: bool,
        environment: dict[str, str],
        output: IO[bytes],
        lock: IO[bytes],
    ) -> None:
        """The job inherits `lock`. It gets SIGTERM when the calling thread ends, and then saves."""
        settings = self._settings
        # The workers load the program's pickles, so they need its Python, or else the image's.
        python = [] if in_container else [f"--set=model.python={sys.executable}"]
        command = [
            *(str(PROGRAM), "launch", "--serve-calls", "--run-dir", settings.run_dir),
            *("--replicas", str(settings.replicas), "--shards", str(settings.shards)),
            *(*python, *options, *settings.options),
            *("--module", "teson.replicated.worker"),
        ]
        environment = program_environment(environment, str(self._error_file))
        self._error_file.write_bytes(b"")
        self._earlier_summary = self._summary()
        has_terminal = settings.is_debugged
        self._process = subprocess.Popen(
            command,
            env=environment | {"TESON_PYTHON": sys.executable},
            stdin=None if has_terminal else subprocess.DEVNULL,
            stdout=None if has_terminal else output,
            stderr=None if has_terminal else output,
            pass_fds=[lock.fileno()],
            start_new_session=not has_terminal,
            preexec_fn=stop_with_parent,
        )

    def wait(self) -> str | None:
        """Waits until the job has ended. Returns its error, or None if a signal has ended it."""
        assert self._process
        status = self._process.wait()
        if status < 0 or status == _INTERRUPTED:
            return None
        # A job that has not begun leaves the summary of the job before.
        summary = self._summary()
        reason = summary.get("reason") if summary != self._earlier_summary else None
        error = self._error_file.read_text(errors="replace").strip()
        text = error or reason or f"`teson launch` has ended with status {status}"
        return _REWINDING.sub("teson.replicated.rewind()", text)

    def _summary(self) -> dict[str, Any]:
        with contextlib.suppress(OSError, ValueError):
            path = self._run_dir / "summary.json"
            return {**json.loads(path.read_bytes()), "written": path.stat().st_mtime_ns}
        return {}

    def request_checkpoint(self) -> None:
        """Call this only while a worker is connected: a job that is starting would die of it."""
        if self._process:
            self._process.send_signal(signal.SIGUSR1)

    def request_stop(self) -> None:
        if self._process:
            self._process.terminate()

    def checkpoints(self) -> list[Checkpoint]:
        return checkpoints_in(self._settings.checkpoints)

    def failed_checkpoints(self) -> list[str]:
        """Returns the cause of each checkpoint of the run that could not be written."""
        with (
            contextlib.suppress(OSError, ValueError),
            (self._run_dir / "events.jsonl").open() as file,
        ):
            return [json.loads(line)["cause"] for line in file if '"checkpoint_failed"' in line]
        return []

    def setting(self, table: str, key: str) -> Any:
        """Returns a key of the latest job's configuration, or None."""
        with contextlib.suppress(OSError):
            return config_value((self._run_dir / "config.toml").read_text(), table, key)
        return None

    def has_taken_steps(self) -> bool:
        with contextlib.suppress(OSError):
            return (self._run_dir / "metrics.jsonl").stat().st_size > 0
        return False

    def controller_address(self) -> str:
        """Is valid once the job has answered a request. Raises OSError."""
        return (self._run_dir / "controller").read_text()

    def unhealthy_hosts(self) -> dict[str, str]:
        """Returns the reason for each host that the job avoids."""
        with contextlib.suppress(OSError):
            lines = (self._run_dir / "bad_hosts.tsv").read_text(errors="replace").splitlines()
            return {line.partition("\t")[0]: line.rpartition("\t")[2] for line in lines}
        return {}

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[Ask]:
        """Gives a function that sends a request to the admin endpoint (docs/formats/admin.md).

        Raises OSError unless a job runs and answers."""
        sockets = (self._run_dir / "sockets").read_text()
        reader, writer = await asyncio.open_unix_connection(
            f"{sockets}/s/admin", limit=_ANSWER_BYTES_MAX
        )

        async def ask(what: str, **fields: object) -> dict[str, Any]:
            writer.write(json.dumps({"what": what, **fields}).encode() + b"\n")
            line = await reader.readline()
            if not line.endswith(b"\n"):
                raise ConnectionError("the job has ended")
            answer: dict[str, Any] = json.loads(line)
            if "error" in answer:
                raise ConnectionError(answer["error"])
            return answer

        with contextlib.closing(writer):
            yield ask
