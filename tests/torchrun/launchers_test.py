"""`teson accelerate launch` and `teson deepspeed` against those launchers, and Lightning's own."""

import json
import os
import subprocess

import pytest
from gpu_tools import write_program
from interpreter import PYTHON
from torchrunning import (
    DDP,
    LIBRARIES,
    MATCHES,
    SCRIPTS,
    environment,
    expect,
    free_port,
    needs,
    start,
)

pytestmark = pytest.mark.soak

MODULES = {
    "accelerate launch": "accelerate.commands.launch",
    "deepspeed": "deepspeed.launcher.runner",
}
# The manual lists these differences.
OUR_OWN = ("TORCHELASTIC_", "TESON_", "ECHO", "PYTHONPATH")


@pytest.fixture
def deepspeed(case):
    (case.folder / "one").write_text("localhost slots=2\n")
    (case.folder / "two").write_text("a slots=1\nb slots=1\n")
    return needs("deepspeed")


@pytest.mark.parametrize(
    "launcher, options",
    [
        ("accelerate launch", "--multi_gpu --num_processes=2 --mixed_precision=bf16"),
        ("accelerate launch", "--num_processes=1"),
        ("deepspeed", "-H one --no_ssh_check --master_addr=127.0.0.1"),
    ],
    ids=["accelerate", "one_process", "deepspeed"],
)
def test_ranks_get_what_the_launcher_gives_them(case, deepspeed, launcher, options):
    port = "--master_port" if launcher == "deepspeed" else "--main_process_port"
    words = [*options.split(), f"{port}={free_port()}", SCRIPTS / "echo.py", "a $$ b", "--check"]
    words += ["--resu"]  # It would abbreviate several of our options.
    variables = deepspeed if launcher == "deepspeed" else {"HF_HOME": "hf"}
    variables["BASH_FUNC_module%%"] = "() { :; }"
    expect(start(case, *words, launcher=launcher, ECHO="ours", **variables), 0)
    theirs = [PYTHON, "-m", MODULES[launcher], *words]
    given = environment(ECHO="theirs", **variables)
    subprocess.run(theirs, cwd=case.folder, env=given, check=True, timeout=300)
    assert (files := list(case.folder.glob("theirs*.json")))
    for file in files:
        found = json.loads(file.with_name(file.name.replace("theirs", "ours")).read_text())
        expected = json.loads(file.read_text())
        names = [name for name in expected if not name.startswith(OUR_OWN)]
        assert {name: found.get(name) for name in names} == {name: expected[name] for name in names}
        assert ("LOCAL_RANK" in found) == ("LOCAL_RANK" in expected)


@pytest.mark.parametrize("processes", [["--num_processes=1"], ["--multi_gpu", "--num_processes=2"]])
def test_options_that_accelerate_has_too_are_passed_on(case, processes):
    words = [*processes, f"--main_process_port={free_port()}", "--max_restarts=0", "--env=WORD=set"]
    words += ["--no_python", "sh", "-c", "printenv WORD; false"]
    run = start(case, *words, launcher="accelerate launch", HF_HOME="hf")
    expect(run, 1, "\nset\n", "--max-restarts 0 is used up")


def test_accelerate_needs_no_main_process_if_teson_submits_the_job(case):
    write_program(case.folder / "sbatch", "exit 0")
    words = ["--dry-run", "--sbatch=--time=10", "--multi_gpu", "--num_machines=2"]
    variables = {"HF_HOME": "hf", "PATH": f"{case.folder}:{os.environ['PATH']}"}
    run = start(case, *words, "--num_processes=2", DDP, launcher="accelerate launch", **variables)
    assert "None" not in expect(run, 0, "--nodes=2", "--time=10").text()


@pytest.mark.forks("torch")
def test_accelerate_resumes_on_two_nodes(case):
    words = ["--multi_gpu", "--num_processes=2", "--num_machines=2", "--resume=flag"]
    words += ["--main_process_ip=127.0.0.1", f"--main_process_port={free_port()}"]
    common = {"launcher": "accelerate launch", "FAULTS": "kill:14", "HF_HOME": "hf"}
    script = [DDP, "out", "needs_flag"]
    first, second = (
        start(case, *words, f"--machine_rank={n}", *script, SLURMD_NODENAME=f"n{n}", **common)
        for n in range(2)
    )
    expect(first, 0, "on 2 ranks", f"from step 10 ({MATCHES}")
    expect(second, 0)


@pytest.mark.forks("torch")
def test_deepspeed_resumes_on_the_hosts_of_its_file(case, deepspeed):
    (case.folder / ".deepspeed_env").write_text("FAULTS=kill:14\n")
    ssh = case.folder / "ssh"
    ssh.write_text('#!/bin/sh\nunset FAULTS; SLURMD_NODENAME=$1 exec sh -c "$2"\n')
    ssh.chmod(0o755)
    words = ["-H", "two", "--no_local_rank", "--listen=tcp:127.0.0.1:0", DDP, "out"]
    run = start(case, *words, launcher="deepspeed", TESON_SSH=ssh, **deepspeed)
    expect(run, 0, "on 2 ranks", f"from step 10 ({MATCHES}")


def test_the_ranks_that_lightning_starts_are_followed(case):
    words = ["--no-python", PYTHON, LIBRARIES, "lightning", "out"]
    run = start(case, *words, FAULTS="kill:14", EPOCHS=4, **needs("lightning"))
    expect(run, 0, "on 2 ranks", f"from step 10 ({MATCHES}")
