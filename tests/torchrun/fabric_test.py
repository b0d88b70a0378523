"""A dead path or port is evidence against its host. There is no real InfiniBand here: the hosts get
made-up folders of the kernel, and their checkers raise torch's text for NCCL's error."""

import subprocess

import pytest
from gpu_tools import write_program
from interpreter import PYTHON
from torchrunning import SCRIPTS, start

pytestmark = [pytest.mark.soak, pytest.mark.waits]

SSH = """exec unshare --mount sh -c \\
  'mount --bind "$0" /sys/class && SLURMD_NODENAME=$0 exec sh -c "$1"' "$@"
"""
CHECKER = """
import os, runpy, sys, torch.distributed as dist
plain = dist.all_reduce
def all_reduce(values):
    if os.environ["SLURMD_NODENAME"] == "n2" and dist.get_world_size() > 1:
        raise dist.DistBackendError(
            "NCCL error: remote process exited or there was a network error, NCCL version 2.30.4\\n"
            "ncclRemoteError: A call failed possibly due to a network error"
        )
    plain(values)
dist.all_reduce = all_reduce
del sys.argv[0]
sys.path.append(os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize(
    ("fault", "evidence"),
    [("port", "mlx5_0/ports/1"), ("path", "two healthy hosts, DistBackendError: NCCL error")],
    ids=["port", "path"],
)
def test_the_host_is_recorded_after_the_failure(case, fault, evidence):
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("hosts with ports of their own need mount namespaces")
    hosts = ["n1", "n2"] if fault == "port" else ["n1", "n2", "n3"]
    states = [case.folder / host / "infiniband/mlx5_0/ports/1/state" for host in hosts]
    for state in states:
        state.parent.mkdir(parents=True)
        state.write_text("4: ACTIVE\n")
    script = (SCRIPTS / "asynchronous.py").read_text()
    if fault == "path":
        (case.folder / "checker.py").write_text(CHECKER)
        python = write_program(case.folder / "python", f'exec {PYTHON} checker.py "$@"')
        script = f"import sys; sys.executable = '{python}'\n{script}"
    (case.folder / "script.py").write_text(script)
    words = [f"--nnodes={len(hosts)}", "--hosts", ",".join(hosts), "--listen=tcp:127.0.0.1:0"]
    words += ["--hang-timeout=15", "--max-restarts=0", "script.py", 1800, "deadlock"]
    run = start(case, *words, TESON_SSH=write_program(case.folder / "ssh", SSH))
    run.wait_step(1)
    if fault == "port":
        states[1].write_text("1: DOWN\n")
    assert "faulty host 'n2'" in run.wait(600).text(), run.text()
    (line,) = (run.folder / "bad_hosts.tsv").read_text().splitlines()
    assert line.startswith("n2\t") and evidence in line
