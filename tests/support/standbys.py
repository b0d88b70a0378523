"""Runs a script until it has standbys, and kills a worker."""

import re
import signal

from harness import HANG_SECONDS, wait_until
from launching import SCRIPTS, send, sha_of, start

COMMAND = [SCRIPTS / "warm.py"]


def pids(run, pattern):
    text = "".join(path.read_text() for path in run.folder.glob("logs/*.log"))
    return {int(pid) for pid in re.findall(pattern, text)}


def start_warm(case, count, command=COMMAND, env=None, **arguments):
    """Returns a slowed run, once it has so many standbys, and these."""
    (case.folder / "slow").touch()
    run = start(
        case, "run", command, env={"TESON_STANDBY_SECONDS": "0", **(env or {})}, **arguments
    )
    wait_until(lambda: len(pids(run, r"standby (\d+)")) >= count, HANG_SECONDS, run.text)
    return run, pids(run, r"standby (\d+)")


def kill_and_finish(case, run, rank):
    send(pids(run, rf"WORKER (\d+) {rank}"), signal.SIGKILL)
    (case.folder / "slow").unlink()
    assert len(run.wait().summary()["failures"]) == 1, run.text()
    wait_until(lambda: not run.processes(), HANG_SECONDS, run.processes)
    return sha_of(run)
