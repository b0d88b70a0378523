"""Every command runs from the installed wheel. The other libraries are those of the tests."""

import json
import re
import shutil
import signal
import subprocess
import sys
import sysconfig

import pytest
from harness import ENDLESS, HANG_SECONDS, SOURCE, TINY, wait_until
from user import SYSTEM_PATH, has_every_source_file, run
from wheels import built_wheel

pytestmark = pytest.mark.slow

PATIENT = "--set=cluster.heartbeat_ms=1000"


class Installed:
    """Runs `teson` without the checkout on any path, and notes the commands that it has run."""

    def __init__(self, case):
        self.folder = case.folder
        self.environment = case.folder / "venv"
        self.program = self.environment / "bin/teson"
        self.commands = set()
        self.variables = {"HOME": str(case.folder), "PATH": SYSTEM_PATH, "OMP_NUM_THREADS": "1"}
        self.variables |= {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}

    def install(self, wheel):
        run(sys.executable, "-m", "venv", "--without-pip", self.environment)
        (site,) = self.environment.glob("lib/*/site-packages")
        (site / "libraries.pth").write_text(sysconfig.get_path("platlib"))
        pip = [self.environment / "bin/python", "-m", "pip"]
        run(*pip, "install", "--no-deps", "--no-index", wheel, env=self.variables)

    def __call__(self, command, *words, status=0):
        self.commands.add(command)
        where = {"cwd": self.folder, "env": self.variables, "stdin": subprocess.DEVNULL}
        return run(self.program, command, *words, status=status, timeout=HANG_SECONDS, **where)

    def summary(self, name):
        return json.loads((self.folder / name / "summary.json").read_text())


def run_scripts(teson):
    for name in ("torchrun/ddp.py", "launch/own_loop.py", "python/hello_actors.py"):
        shutil.copy(SOURCE / "examples" / name, teson.folder)
    said = teson("torchrun", PATIENT, "--nproc-per-node=2", "ddp.py", "--kill-at=25")
    # Only the hooks that sitecustomize.py installs can tell this.
    assert "resumed from step 20 (weights and optimizer state match" in said, said

    (teson.folder / "hello.py").write_text("print(6 * 7)")
    assert "42\n" in teson("accelerate", "launch", "--num_processes=1", "hello.py")
    # Only the soak installs it, into a folder of its own.
    assert "No module named 'deepspeed'" in teson("deepspeed", "hello.py", status=2)

    options = ["--run-dir=loop", "--replicas=2", "--steps=20", "--inject=kill:replica=0,step=5"]
    options += [PATIENT, "--set=cluster.grace_seconds=60", "--set=train.device=cpu"]
    teson("launch", *options, "own_loop.py")
    summary = teson.summary("loop")
    assert (summary["steps"], len(summary["failures"])) == (20, 1), summary
    teson("export", "loop", "loop_model")
    assert list(teson.folder.glob("loop_model/**/*.safetensors"))

    assert "[110, 111, 12, 13]" in teson("run", "hello_actors.py")


def operate_a_job(case, teson):
    teson.commands.add("train")
    prefix = ["env", "-i", *(f"{name}={value}" for name, value in teson.variables.items())]
    kill = ["kill:replica=1,step=2"]
    job = case.start("live", sets=ENDLESS, inject=kill, program=teson.program, prefix=prefix)
    job.wait_text("is back")
    assert "2 replicas" in teson("ps", "live")
    assert "rank" in teson("stacks", "live")
    teson("trace", "live", "--seconds=0.1", "--output=trace.json")
    assert json.loads((case.folder / "trace.json").read_text())
    teson("scale", "live", "--replicas=1")
    assert "one host" in teson("drain", "live", "unknown", status=2)
    assert "forward" in teson("profile", "live")
    teson("save", "live", "kept")
    job.stop_after(1)


def inspect_the_run(teson):
    assert "replica" in teson("logs", "live")
    teson("report", "live")
    assert "lane" in teson("replay", "live", "--step=1")
    teson("diff", "live", "live")
    assert "The" in teson("generate", "live", "--prompt=The")
    teson("export", "live", "model")
    assert (teson.folder / "model/model.safetensors").exists()


def prepare_a_job(teson):
    teson("init")
    assert "[model]" in teson("config", "job.toml")
    assert "parameters" in teson("plan", "job.toml")
    assert "backward" in teson("graph", TINY)
    # A Python helper reads this format.
    lines = (json.dumps({"text": f"{number} is a number. " * 20}) for number in range(200))
    (teson.folder / "texts.jsonl").write_text("\n".join(lines))
    said = teson("prepare", TINY, "--set=data.corpus=texts.jsonl", "--set=data.vocabulary=260")
    assert "200 documents" in said, said
    teson("simulate")


def check_the_host(teson):
    """Their exit status is a verdict on this machine."""
    for command, text in {"devices": "torch", "doctor": "torch", "health": "memory"}.items():
        teson.commands.add(command)
        words = [teson.program, command]
        done = subprocess.run(
            words, cwd=teson.folder, env=teson.variables, capture_output=True, check=False
        )
        assert done.returncode in (0, 1) and text in done.stdout.decode(), done


def serve(teson):
    """A host's agent needs a controller, which the tests of clusters have."""
    assert "--join" in teson("host", "--help")
    teson.commands.add("lighthouse")
    words = [teson.program, "lighthouse", "--bind=127.0.0.1:0", "--min-replicas=1"]
    output = teson.folder / "lighthouse.txt"
    with output.open("w") as out:
        server = subprocess.Popen(words, env=teson.variables, stdout=out, stderr=out)
    try:
        wait_until(lambda: "127.0.0.1:" in output.read_text(), 60, output.read_text)
    finally:
        server.send_signal(signal.SIGTERM)
        server.wait(HANG_SECONDS)


def test_every_command_runs_from_the_installed_wheel(case):
    teson = Installed(case)
    teson.install(built_wheel())
    has_every_source_file(teson.environment)
    prepare_a_job(teson)
    check_the_host(teson)
    serve(teson)
    operate_a_job(case, teson)
    inspect_the_run(teson)
    run_scripts(teson)
    listed = re.findall(r"^  ([a-z]+)  ", run(teson.program, "--help"), re.MULTILINE)
    assert teson.commands == set(listed)
