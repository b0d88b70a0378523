"""A user with an empty home folder and no root, who never activates an environment."""

from __future__ import annotations

import json
import math
import os
import pwd
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

SOURCE = Path(__file__).resolve().parents[2]
(TORCH_VERSION,) = re.findall(r"torch_version=(\S+)", (SOURCE / "tools/setup").read_text())
SYSTEM_PATH = "/usr/bin:/bin"


def run(*command: str | Path, status: int = 0, **options: Any) -> str:
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options
    )
    assert done.returncode == status, f"{command}: status {done.returncode}\n{done.stdout}"
    return done.stdout


def loss_at(step: int, output: str) -> float:
    (loss,) = re.findall(rf"step {step}: loss (\S+)", output)
    return float(loss)


def has_every_source_file(environment: Path) -> None:
    (site,) = environment.glob("lib/*/site-packages")
    names = run("git", "ls-files", "teson", cwd=SOURCE / "python").splitlines()
    missing = [name for name in names if not (site / name).exists()]
    assert names and not missing, missing


class User:
    def __init__(self, home: str) -> None:
        self.home = Path(home)
        self.identity: dict[str, Any] = {}
        self.python = sys.executable
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            os.chown(home, nobody.pw_uid, nobody.pw_gid)
            self.identity = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            self.python = "python3"  # Root's own interpreter may be unreadable.

    def run(self, *command: str | Path, status: int = 0, **variables: str) -> str:
        environment = {**variables, "HOME": str(self.home), "PATH": SYSTEM_PATH}
        return run(*command, status=status, cwd=self.home, env=environment, **self.identity)

    def new_environment(self, name: str) -> Path:
        self.run(self.python, "-m", "venv", name)
        return self.home / name

    def install(self, environment: Path, *arguments: str | Path) -> None:
        inherited = re.compile(r"(PIP|SKBUILD|CMAKE|SSL)_.*|.*_PROXY", re.IGNORECASE)
        variables = {name: value for name, value in os.environ.items() if inherited.fullmatch(name)}
        self.run(environment / "bin/pip", "install", *arguments, **variables)

    def train(self, teson: Path, name: str, *arguments: str, **variables: str) -> dict[str, Any]:
        self.run(teson, "train", "job.toml", "--run-dir", name, *arguments, **variables)
        return json.loads((self.home / name / "summary.json").read_text())

    def init(self, teson: Path) -> None:
        self.run(teson, "init")

    def survives_a_kill(self, teson: Path) -> str:
        """Returns the hash of the weights, which must be that of an undisturbed run."""
        killed = self.train(teson, "killed", "--steps", "30", "--inject", "kill:replica=1,step=10")
        steps = (self.home / "killed/metrics.jsonl").read_text().splitlines()
        replicas = [json.loads(line)["replicas"] for line in steps]
        assert min(replicas[9:]) < max(replicas), replicas
        calm = self.train(teson, "calm", "--steps", "30")
        assert killed["weights_sha256"] == calm["weights_sha256"]
        return calm["weights_sha256"]

    def copy_example(self, name: str) -> None:
        example = SOURCE / "examples" / name
        (self.home / example.name).write_bytes(example.read_bytes())

    def scripts_survive_a_kill(self, environment: Path) -> None:
        """Under `teson torchrun` and `teson launch`, they end as they do without Tesón."""
        teson, python = environment / "bin/teson", environment / "bin/python"
        self.run("rm", "-rf", "runs", "teson-runs")
        self.copy_example("torchrun/ddp.py")
        ddp = ["--nproc-per-node=2", "ddp.py"]
        torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        plain = self.run(*torchrun, *ddp, "--checkpoint=runs/plain.pt")
        said = self.run(teson, "torchrun", *ddp, "--kill-at=25")
        # Only the hooks that sitecustomize.py installs can tell this.
        assert "resumed from step 20 (weights and optimizer state match" in said, said
        assert loss_at(60, said) == loss_at(60, plain), (said, plain)

        self.copy_example("launch/own_loop.py")
        plain = self.run(python, "own_loop.py", OMP_NUM_THREADS="1")
        options = ["--replicas=2", "--inject=kill:replica=0,step=100", "--set=train.device=cpu"]
        said = self.run(teson, "launch", *options, "own_loop.py")
        assert "replica 0 failed" in said, said
        assert math.isclose(loss_at(1000, said), loss_at(1000, plain), rel_tol=0.01), (said, plain)

    def trains_a_python_model(self, teson: Path) -> None:
        self.copy_example("python/own_model.py")
        (self.home / "own.toml").write_text(OWN_MODEL)
        self.run(teson, "train", "own.toml")


OWN_MODEL = """
model = { module = "own_model.py:Net", loss = "own_model.py:loss" }
data = { corpus = "builtin:tiny", vocabulary = 512 }
batch = { lanes = 1, sequences = 2, sequence_length = 32 }
train = { steps = 2 }
optimizer = { warmup_steps = 0 }
cluster = { replicas = 1 }
"""
