"""Runs the programs and commands of docs/guides/jobs.md as they are written."""

import re
import shlex
import shutil
import sys

import pytest
from harness import SOURCE, TESON, wait_until
from job_programs import Programs
from namespaces import Cluster
from slurm import Slurm

pytestmark = pytest.mark.soak

GUIDE = (SOURCE / "docs/guides/jobs.md").read_text()
(NODES,) = re.findall("Both print `(.*?)`", GUIDE)


@pytest.fixture(autouse=True)
def files(case):
    for example in (SOURCE / "examples/python/jobs").glob("*.py"):
        shutil.copy(example, case.folder)


def run(programs, command):
    """Runs a command that the guide shows, or else one of the examples that it names."""
    assert f"\n    {command}\n" in GUIDE or f"/jobs/{command.removeprefix('python ')})" in GUIDE
    program, *words = shlex.split(command)
    return programs.run_command({"python": sys.executable, "teson": TESON}[program], *words)


def test_the_recipes_for_slurm(case):
    with Slurm(4, case.folder, gpus=8) as slurm:

        def wait_for_an_empty_queue():
            wait_until(lambda: not slurm.run("squeue", "-h"), 300, lambda: slurm.run("squeue"))

        with Programs(case, slurm.prefix, slurm.environment()) as programs:
            first, second = (run(programs, "python where.py") for _ in range(2))
            assert NODES in first and "requested SLURM job 1" in first, first
            assert NODES in second and "attaching to SLURM job 1" in second, second
            assert "SLURM job 1" in run(programs, "python -m teson.job")
            run(programs, "python -m teson.job kill")
            wait_for_an_empty_queue()

            assert "[['n1'], ['n2']]" in run(programs, "python several.py")
            wait_for_an_empty_queue()

            run(programs, "python submit.py")
            wait_for_an_empty_queue()
            (output,) = case.folder.glob("slurm_*.out")
            assert NODES in output.read_text()
            programs.wait_until_nothing_is_left()


def test_the_recipes_for_ssh(case):
    with Cluster(3, case.folder) as cluster:
        env = {"TESON_SSH": str(cluster.ssh), "RES_OPTIONS": "attempts:0"}
        with Programs(case, cluster.on("login"), env) as programs:
            found = re.findall(r"(?m)^\[.*\]$", run(programs, "python elsewhere.py"))
            assert found[0] == "['n1', 'n2']" and [each.count(",") for each in found] == [1, 1, 0]
            text = run(programs, "teson run --hosts n1,n2,n3 where.py")
            (printed,) = re.findall(r"(?m)^\['n\d', 'n\d'\] \['n\d'\]$", text)
            assert sorted(re.findall(r"n\d", printed)) == ["n1", "n2", "n3"]
            programs.wait_until_nothing_is_left()
