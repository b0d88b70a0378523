"""The image of tools/Dockerfile works under the rules of a restricted pod.

Each command is PID 1, and runs as user 1000 without capabilities or a network. The root file system
is read-only, and /dev/shm has 64 MB.
"""

import json
import math
import re
import shutil

import images
import pytest
from harness import HANG_SECONDS
from user import SOURCE, loss_at, run

pytestmark = pytest.mark.soak

MEMORY_BYTES = 2 << 30
FILL = f"memory = b'x' * {MEMORY_BYTES}"
# Like a rank with a DataLoader, it has children when it dies.
ORPHANS = """
import os, pathlib, signal, subprocess
restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
# Ten failures without a new step would end the run, and so would a last attempt without steps.
if restarts in (5, 10):
    import torch
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(3):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
if restarts < 10:
    for _ in range(8):
        subprocess.Popen(["sleep", "600"])
    signal.raise_signal(signal.SIGKILL)
states = [stat.read_text() for stat in pathlib.Path("/proc").glob("[0-9]*/stat")]
print("PID 1 is", pathlib.Path("/proc/1/comm").read_text())
print(sum(") Z " in state for state in states), "zombies after", restarts, "restarts")
"""
# It stands for a user's image, with torch and an older TRL.
OWN_IMAGE = """
ARG BASE
FROM $BASE
USER root
RUN pip uninstall --yes teson && rm /opt/teson/bin && pip install --no-deps trl==0.29.0
"""


class Pod:
    def __init__(self, folder):
        self.image = images.built_image()
        self.label = f"teson-test={folder}"
        self.data = folder / "data"
        self.data.mkdir()
        self.data.chmod(0o777)

    def run(self, *command, status=0):
        options = ["--network=none", "--cap-drop=all", "--security-opt=no-new-privileges"]
        options += [f"--memory={MEMORY_BYTES}", f"--memory-swap={MEMORY_BYTES}", "--shm-size=64m"]
        options += ["--tmpfs=/tmp:exec,mode=1777", f"--volume={self.data}:/data", "--workdir=/data"]
        options += [f"--label={self.label}", f"--timeout={HANG_SECONDS:.0f}"]
        # After an OOM kill, podman leaves a file in its working folder.
        return run(*images.RUN, *options, self.image, *command, status=status, cwd=self.data.parent)

    def summary(self, name):
        return json.loads((self.data / name / "summary.json").read_text())


@pytest.fixture
def pod(case):
    pod = Pod(case.folder)
    yield pod
    images.remove_containers(pod.label)


def test_the_rules_hold(pod):
    assert pod.run("sh", "-c", "echo $$ $(id -u)").split() == ["1", "1000"]
    assert "Read-only file system" in pod.run("touch", "/var/tmp/file", status=1)
    assert pod.run("df", "--output=size", "-h", "/dev/shm").split() == ["Size", "64M"]


def test_its_environment_is_on_the_path(pod):
    programs = "python python3 pip torchrun accelerate trl".split()
    found = pod.run("sh", "-c", 'for name; do command -v "$name"; done', "sh", *programs)
    assert found.split() == [f"/opt/teson/venv/bin/{name}" for name in programs]
    (pod.data / "run.sh").write_text("python -c 'import teson, torch; print(torch.eye(3).sum())'")
    said = pod.run("teson", "torchrun", "--standalone", "--no-python", "bash", "run.sh")
    assert "tensor(3.)" in said, said

    pin = r"\b(?:transformers|peft|trl)==[\d.]+"
    installs = re.findall(r"install_tools .*", (SOURCE / "tools/setup").read_text())
    tested = re.findall(pin, "\n".join(installs))
    assert len(tested) == 3 and set(tested) <= set(pod.run("pip", "freeze").split())
    assert "No broken requirements" in pod.run("pip", "check")
    pod.run("/opt/teson/bin/teson", "doctor")


def test_torch_compiles_for_cpus(pod):
    compiled = "import torch; print(torch.compile(lambda x: 2 * x + 1)(torch.ones(2)))"
    assert "tensor([3., 3.])" in pod.run("python", "-c", compiled)


def test_torchrun_survives_a_kill(pod):
    shutil.copy(SOURCE / "examples/torchrun/ddp.py", pod.data)
    ddp = ["--nproc-per-node=2", "ddp.py"]
    plain = pod.run("torchrun", *ddp, "--checkpoint=plain.pt")
    said = pod.run("teson", "torchrun", *ddp, "--kill-at=25")
    assert "SIGKILL" in said and "OOM" not in said, said
    assert "resumed from step 20 (weights and optimizer state match" in said, said
    assert loss_at(60, said) == loss_at(60, plain), (said, plain)


def test_launch_survives_a_kill(pod):
    shutil.copy(SOURCE / "examples/launch/own_loop.py", pod.data)
    plain = pod.run("env", "OMP_NUM_THREADS=1", "python", "own_loop.py")
    kill = "--inject=kill:replica=0,step=100"
    said = pod.run("teson", "launch", "--replicas=2", kill, "own_loop.py")
    assert "replica 0 failed" in said and "OOM" not in said, said
    assert math.isclose(loss_at(1000, said), loss_at(1000, plain), rel_tol=0.01), (said, plain)


def test_train_survives_a_kill(pod):
    train = ["teson", "train", "/opt/teson/configs/tiny.toml", "--steps=30"]
    pod.run(*train, "--run-dir=calm")
    said = pod.run(*train, "--run-dir=killed", "--inject=kill:replica=1,step=10")
    assert "replica 1 failed" in said and "OOM" not in said, said
    assert pod.summary("killed")["weights_sha256"] == pod.summary("calm")["weights_sha256"]


def test_ten_restarts_leave_no_zombie(pod):
    (pod.data / "train.py").write_text(ORPHANS)
    said = pod.run("teson", "torchrun", "--standalone", "train.py")
    assert "PID 1 is teson" in said and re.search(r"\b0 zombies after 10 restarts", said), said


def test_torchrun_reports_a_rank_over_the_memory_limit(pod):
    (pod.data / "train.py").write_text(FILL)
    said = pod.run("teson", "torchrun", "--standalone", "--max-restarts=0", "train.py", status=1)
    assert "SIGKILL: probably an OOM kill" in said, said


def test_launch_reports_a_worker_over_the_memory_limit(pod):
    loop = (SOURCE / "examples/launch/own_loop.py").read_text().replace("1001", "21")
    mark = "os.system('mkdir filled')"  # A rollback would undo the script's own `os.mkdir`.
    once = f"    if step == 10 and not os.path.exists('filled'):\n        {mark}; {FILL}"
    (pod.data / "train.py").write_text(f"import os\n{loop}{once}\n")
    said = pod.run("teson", "launch", "--replicas=1", "train.py")
    assert "probably an OOM kill" in said, said


@pytest.mark.parametrize("dockerfile", ["tools/Dockerfile", "examples/clusters/Dockerfile"])
def test_a_users_image_keeps_its_packages(pod, dockerfile):
    (pod.data / "Dockerfile").write_text(OWN_IMAGE)
    pod.image = images.derive(pod.data / "Dockerfile", "own", BASE=pod.image)
    freeze = ["pip", "list", "--no-cache-dir", "--format=freeze", "--exclude=teson"]
    before = pod.run(*freeze)
    name = dockerfile.partition("/")[0]
    pod.image = images.derive(SOURCE / dockerfile, name, BASE=pod.image, PYTHON="python3")
    assert "trl==0.29.0" in before and pod.run(*freeze) == before
    pod.run("teson", "train", "/opt/teson/configs/tiny.toml", "--steps=2", "--run-dir=run")
    assert pod.summary("run")["status"] == "completed"
