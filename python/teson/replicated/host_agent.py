"""The actor that stands for a replicated actor's job on one host of the program."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from teson.actor import Actor, concurrent_endpoint, context, endpoint, native
from teson.actor.future import in_thread
from teson.actor.startup import gpus
from teson.program import PROGRAM

from . import link
from .tunnel import Entrance

_RESTART_SECONDS = 1.0
# Only the program deals with the scheduler. With these variables, the job would take all nodes of
# the allocation, stop before its time limit, requeue it, or add pods.
_SCHEDULER_VARIABLES = (
    *("SLURM_JOB_ID", "SLURM_JOB_NUM_NODES", "SLURM_GPUS_ON_NODE", "SLURM_SRUN_COMM_HOST"),
    "TESON_PODS_JOB",
)


class Machine(NamedTuple):
    identity: str
    gpus: list[str]  # their names


class GpuShare(NamedTuple):
    """The GPUs that the job has on each host."""

    total: int  # the number of all GPUs there
    positions: list[int]


def describe_machine() -> Machine:
    """Counts GPUs in a child process, since that needs torch and initializes the driver."""
    count = 0
    has_driver = any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd")))
    if has_driver or "TESON_DEVICE_PLUGIN" in os.environ:
        code = "import torch; print(torch.cuda.device_count())"
        count = int(subprocess.check_output([sys.executable, "-c", code]).split()[-1])
    return Machine(gpus.machine(), gpus.names_in(os.environ, count))


def job_environment(run_dir: str, link_port: int, share: GpuShare | None) -> dict[str, str]:
    """Returns the variables for a process of the job on this host."""
    environment = {k: value for k, value in os.environ.items() if k not in _SCHEDULER_VARIABLES}
    environment[link.VARIABLE] = f"{link_port} {secret_of('link', run_dir)}"
    environment["TESON_JOB_SECRET"] = secret_of("job", run_dir)
    if share:
        gpus.show_only(environment, *share)
    return environment


def secret_of(purpose: str, run_dir: str) -> str:
    """Every process of the program computes the same secret, so none crosses the network."""
    return str(native.control("derive_secret", purpose=f"{purpose} of {run_dir}"))


class HostAgent(Actor):
    """Keeps `teson host` running, and is its workers' entrance to the front's link.

    That agent reads the controller's address from its input, so it never takes the job over. It
    ends with this proc, and so do its workers."""

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._abort = context().actor_instance.abort
        self._entrance = Entrance()
        self._serving: asyncio.Task[None] | None = None

    @concurrent_endpoint
    async def describe(self) -> Machine:
        return await in_thread(describe_machine)

    @endpoint
    async def join(self, address: str, host: str, share: GpuShare | None) -> None:
        """Serves the controller at this address from now on. `host` names this host."""
        if self._serving:
            self._serving.cancel()
        environment = job_environment(self._run_dir, await self._entrance.port(), share)
        self._serving = asyncio.create_task(self._serve(address, host, environment))
        self._serving.add_done_callback(self._on_end)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        """The placement replaces an agent that has failed."""
        if not task.cancelled():
            self._abort(f"cannot run `teson host`: {task.exception()!r}")

    async def _serve(self, address: str, host: str, environment: dict[str, str]) -> None:
        log = Path(self._run_dir, "logs", f"host-{host.replace('/', '-')}.log")
        owner = f"{address} {secret_of('job', self._run_dir)}\n"
        while True:
            log.parent.mkdir(parents=True, exist_ok=True)
            with log.open("ab") as output:
                agent = subprocess.Popen(
                    [PROGRAM, "host", "--join", "-", f"--name={host}"],
                    env=environment,
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                )
            assert agent.stdin
            with agent.stdin:
                try:
                    agent.stdin.write(owner.encode())
                    await in_thread(agent.wait)
                finally:
                    agent.kill()
            await asyncio.sleep(_RESTART_SECONDS)

    # The rest is the far end of tunnel.carry.

    @concurrent_endpoint
    async def accept(self) -> int:
        return await self._entrance.accept()

    @concurrent_endpoint
    async def read(self, connection: int) -> bytes:
        return await self._entrance.read(connection)

    @concurrent_endpoint
    async def write(self, connection: int, data: bytes) -> None:
        await self._entrance.write(connection, data)
