"""Starts `teson torchrun`, and the real torchrun, for the tests."""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import with_torchft
from harness import HANG_SECONDS, SOURCE, TESON, Run
from interpreter import PYTHON
from launching import ENVIRONMENT

SCRIPTS = SOURCE / "tests/torchrun/scripts"
PROGRAMS = SOURCE / "tests/torchrun/programs"
DDP = SCRIPTS / "ddp.py"
TWO = ["--nproc-per-node", 2]
LIBRARIES = SCRIPTS / "libraries.py"
BUILD = SOURCE / "build"
MATCHES = "weights and optimizer state match"
ENDLESS = [DDP, "out", "steps=100000", "pause=0.2"]


def environment(**more):
    fixed = {"TESON_PYTHON": PYTHON, "GLOO_SOCKET_IFNAME": "lo"}
    return os.environ | ENVIRONMENT | {name: str(value) for name, value in (fixed | more).items()}


def start(case, *words, name="run", prefix=(), launcher="torchrun", **variables):
    folder, output = case.folder / name, case.folder / f"{name}-{len(case.runs)}.txt"
    ours = [TESON.absolute(), *launcher.split(), "--run-dir", folder]
    ours += ["--set", "cluster.heartbeat_ms=1000"]
    with output.open("w") as out:
        process = subprocess.Popen(
            [str(word) for word in (*prefix, *ours, *words)],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            cwd=case.folder,
            env=environment(**variables),
        )
    case.runs.append(Run(process, folder, output))
    return case.runs[-1]


def expect(run, status, *texts):
    assert run.wait(300).status == status, f"exit status {run.status}\n{run.text()[-4000:]}"
    for text in texts:
        assert text in run.text(), f"'{text}' was not said\n{run.text()[-4000:]}"
    return run


def command(*words):
    done = subprocess.run([TESON, *words], capture_output=True, text=True, timeout=HANG_SECONDS)
    return done.stdout + done.stderr


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def torchrun(case, *words, python=PYTHON, **variables):
    words = [python, "-m", "torch.distributed.run", *map(str, words)]
    done = subprocess.run(
        words,
        cwd=case.folder,
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout + done.stderr


def pids_of_group(folder, group):
    """Returns the ranks of a torchft group that work in this folder, on any emulated host."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            variables = (entry / "environ").read_bytes().split(b"\0")
            if b"REPLICA_GROUP_ID=%d" % group in variables and (entry / "cwd").samefile(folder):
                found.append(int(entry.name))
    return sorted(found)


def weights(text):
    found = sorted(re.findall(r"weights \d \w{64}", text))
    assert len(found) == 2, text
    return found


def needs(library):
    """Returns the variables with which it is found."""
    if not (BUILD / "frameworks" / library).exists():
        pytest.skip(f"{library} is not installed (tools/setup --soak-tools)")
    return {"PYTHONPATH": BUILD / "frameworks", "DS_ACCELERATOR": "cpu", "HF_HOME": "hf"}


def install(name):
    """Returns the variables with which the program's own libraries go before the tests'."""
    if name == "torchtitan":  # Its data loader has no build for the tests' Python.
        return with_torchft.variables() | {"KILL": 1}
    frameworks = needs("lightning")["PYTHONPATH"]
    wanted = PROGRAMS / f"{name}.txt"
    folder = BUILD / "programs" / name
    installed = folder / wanted.name
    if not installed.exists() or installed.read_text() != wanted.read_text():
        shutil.rmtree(folder, ignore_errors=True)
        words = [PYTHON, "-m", "pip", "install", "--no-deps", "--no-compile", "--target", folder]
        if name == "megatron" and sys.version_info < (3, 12):
            words += ["--python-version=3.12", "--only-binary=:all:", "--ignore-requires-python"]
        done = subprocess.run([*words, "-r", wanted], capture_output=True, text=True)
        if done.returncode:
            pytest.skip(f"{name} cannot be installed: {done.stderr[-300:]}")
        shutil.copy(wanted, installed)
    shared = f":{frameworks}" if name == "litgpt" else ""
    return {
        "PYTHONPATH": f"{PROGRAMS}:{folder}{shared}",
        "PYTHONDONTWRITEBYTECODE": "",  # pip has compiled nothing.
        "KILL": 1,
        "HF_HUB_OFFLINE": 1,
    }


def write_titans_data(case):
    vocabulary = {str(number): number for number in range(97)}
    tokenizer = {
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "0"},
        "pre_tokenizer": {"type": "Whitespace"},
    }
    lines = ({"text": " ".join(str(i * j % 97) for j in range(30))} for i in range(97))
    for name, values in {"tokenizer/tokenizer.json": [tokenizer], "c4/train.json": lines}.items():
        (case.folder / name).parent.mkdir()
        (case.folder / name).write_text("\n".join(map(json.dumps, values)))
