"""Starts actor programs as users do, and finds their processes."""

import contextlib
import os
import pathlib
import subprocess
import sys
import textwrap

from harness import SOURCE, TESON, Run, wait_until

PROGRAMS = SOURCE / "tests/python_actors"


def script(case, body):
    path = case.folder / "program.py"
    path.write_text("from probe import *\nfrom teson.actor import *\n" + textwrap.dedent(body))
    return path


def start(case, *words, prefix=(), env=None):
    output = case.folder / f"output-{len(case.runs)}.txt"
    variables = {**os.environ, "TESON_PYTHON": sys.executable, "PYTHONPATH": str(PROGRAMS)}
    variables.update(env or {}, TEST_FOLDER=str(case.folder))
    command = [*prefix, "env", "-C", case.folder, TESON.resolve(), "run", *words]
    with output.open("w") as out:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=variables
        )
    case.runs.append(Run(process, case.folder / "runs", output))
    return case.runs[-1]


def finish(case, run, status=0, seconds=90):
    """Returns the program's output, once nothing of it is left."""
    assert run.wait(seconds).status == status, f"status {run.status}\n{run.text()[-4000:]}"
    wait_until(lambda: not processes(case), 20, lambda: f"left behind: {processes(case)}")
    return run.text()


def processes(case):
    """Returns the command lines of all that the case's programs have started, by pid."""
    found = {}
    for entry in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"TEST_FOLDER={case.folder}\0".encode() in (entry / "environ").read_bytes():
                found[int(entry.name)] = (entry / "cmdline").read_text().split("\0")[:-1]
    return found


def raised(cls, function, *parts):
    try:
        function()
    except cls as error:
        assert all(part in str(error) for part in parts), f"expected {parts} in: {error}"
        return error
    raise AssertionError(f"no {cls.__name__} with {parts}")
