"""`teson torchrun` on SLURM nodes that report GPUs, with the hook that drains faulty ones."""

import shutil

import on_device
import pytest
from gpu_tools import USELESS, amd_smi, nvidia_smi, write_program
from harness import SOURCE, TESON
from interpreter import BUILD, PYTHON
from namespaces import Cluster
from slurm import Slurm
from torchrunning import expect, start
from user import run

pytestmark = [pytest.mark.soak, pytest.mark.waits]

TOOLS = {"nvidia-smi": nvidia_smi, "amd-smi": amd_smi}
IN_PIP = "lib/python3.11/site-packages/teson"
# The ways of docs/install.md: the folder of bin/, and the torch of the worker, if there is one.
INSTALLATIONS = {
    "make_demo": (".", None),
    "make_train": (".", ""),
    "pip_without_torch": (IN_PIP, None),
    "pip_or_wheel": (IN_PIP, "built"),
    "wheel_of_another_torch": (IN_PIP, "2.99.0"),
    "archive": (".", "built"),
}
# Runs the check on two "GPUs" that are the CPU. On n2, the second one does as its argument says.
FAULTY_TORCH = """
import os, runpy, sys, torch
def to(tensor, device):
    if (os.environ["SLURMD_NODENAME"], device) != ("n2", "cuda:1"):
        return tensor
    if sys.argv[2] == "wrong":
        return tensor + 1
    raise RuntimeError(f"CUDA error: {sys.argv[2]}")
torch.Tensor.to, torch.cuda.device_count = to, lambda: 2
runpy.run_path(sys.argv[1], run_name="__main__")
"""


def lay_out(folder, name):
    """Arranges this build's files as that way of installing does, and returns `teson`."""
    place, torch = INSTALLATIONS[name]
    root = folder / name / place
    shutil.copytree(SOURCE / "python/teson", root if place == IN_PIP else root / "python/teson")
    (root / "bin").mkdir()
    if torch is not None:
        (root / "bin/teson-worker").symlink_to(BUILD / "bin/teson-worker")
    if torch:
        built = (BUILD / "torch_version").read_text()
        (root / "bin/torch_version").write_text(torch.replace("built", built))
    if name == "archive":
        (root / "get-torch").touch()
        (root / "torch").symlink_to((BUILD / "torch_include/ATen").resolve().parents[1])
    return shutil.copy(TESON, root / "bin")


def torchrun(case, slurm, name, *options, teson=TESON, check=None, status=0):
    """Returns what a job says, whose first attempt fails. `check` replaces the admission check."""
    python = PYTHON
    if check:
        commands = f'case $1 in *gpu_check.py) {check};; *) exec {PYTHON} "$@";; esac'
        python = write_program(case.folder / "python", commands)
    first = "[ $TORCHELASTIC_RESTART_COUNT$RANK = 00 ] && kill -KILL $$"
    script = write_program(case.folder / "script", f"{first}; touch $1.$SLURMD_NODENAME")
    said = run(
        *(*slurm.prefix, "env", f"--chdir={case.folder}", teson, "torchrun", "--nnodes=2"),
        *(f"--run-dir={name}-run", f"--on-event={SOURCE}/examples/on_event/slurm_repair.py"),
        *("--gpus-per-node=2", *options),
        *("--set=cluster.heartbeat_ms=1000", "--no-python", script, name),
        env=slurm.environment()
        | {"PATH": f"{case.folder}/tools:/usr/sbin:/usr/bin", "TESON_PYTHON": str(python)},
        timeout=400,
        status=status,
    )
    if status == 0:
        assert len(list(case.folder.glob(f"{name}.n?"))) == 2 and "SIGKILL" in said, said
    return said


def drained(slurm):
    return slurm.run("sinfo", "--noheader", "--states=drain", "--format=%N")


@pytest.mark.parametrize("tool", TOOLS)
def test_every_installation_runs(case, tool):
    write_program(case.folder / "tools" / tool, TOOLS[tool]([0, 0]))
    with Slurm(2, case.folder, gpus=2) as slurm:
        for name in INSTALLATIONS:
            said = torchrun(case, slurm, name, teson=lay_out(case.folder, name))
            assert "finds no GPU" in said and "-smi" not in said, said
            assert "unhealthy" not in said and not drained(slurm), said


@pytest.mark.parametrize("fault", ["rubbish", "cannot_load", "hangs"])
def test_useless_checkers_drain_no_node(case, fault):
    commands = USELESS.get(fault, "exec sleep 1000")
    write_program(case.folder / "tools/amd-smi", commands)
    with Slurm(2, case.folder, gpus=2) as slurm:
        said = torchrun(case, slurm, "job", check=commands)
        assert said.count("GPUs are not checked") == 2, said
        assert "unhealthy" not in said and not drained(slurm), said


def test_nodes_that_all_fail_alike_run_the_job_and_are_not_drained(case):
    write_program(case.folder / "tools/nvidia-smi", nvidia_smi([0]))
    with Slurm(2, case.folder, gpus=2) as slurm:
        said = torchrun(case, slurm, "job", check="true")
        assert "suspect the installation" in said and not drained(slurm), said


@pytest.mark.parametrize("fault", ["wrong", "uncorrectable ECC error encountered", "out of memory"])
def test_only_a_hardware_fault_drains_its_node(case, fault):
    (case.folder / "faulty.py").write_text(FAULTY_TORCH)
    # The job is so short that it could end before n2's check does.
    check = f'[ $SLURMD_NODENAME = n2 ] || sleep 10; {PYTHON} {case.folder}/faulty.py $1 "{fault}"'
    with Slurm(3, case.folder, gpus=2) as slurm:
        said = torchrun(case, slurm, "job", "--spares=1", check=check)
        assert fault in said, said
        if fault == "out of memory":
            assert not drained(slurm), said
        else:
            assert drained(slurm) == "n2" and not (case.folder / "job.n2").exists(), said


def test_nodes_that_are_all_rejected_end_the_job_and_are_not_drained(case):
    with Slurm(2, case.folder, gpus=2) as slurm:
        said = torchrun(case, slurm, "job", check="echo admission: faulty: GPU 0", status=1)
        assert "suspect the installation" in said and not drained(slurm), said


def test_variables_of_nccl_and_rocm_on_an_ssh_host(case):
    ssh = write_program(case.folder / "ssh", 'exec env -u HSA_NO_SCRATCH_RECLAIM sh -c "$2"')
    env = {"TESON_SSH": str(ssh), "HSA_NO_SCRATCH_RECLAIM": "1", "NCCL_COMM_BLOCKING": "1"}
    hosts = ["--hosts=127.0.0.1", "--listen=tcp:127.0.0.1:0"]
    note = f'echo "$HSA_NO_SCRATCH_RECLAIM,$NCCL_COMM_BLOCKING" > {case.folder}/seen'
    expect(start(case, *hosts, "--no-python", "sh", "-c", note, **env), 0)
    assert (case.folder / "seen").read_text() == "1,1\n"

    worker = write_program(case.folder / "worker", f"{note}; exec {BUILD}/bin/teson-worker rank")
    sets = [*on_device.SETS, f"model.module={worker}", "cluster.replicas=1", "cluster.buckets=[]"]
    case.train("ours", sets=sets, arguments=hosts, env=env | on_device.environment(allow_sync=1))
    # NCCL applies 0 or 1 to all communicators of a process, and ignores an empty value.
    assert (case.folder / "seen").read_text() == "1,\n"


def test_many_harmless_kernel_messages_do_not_hide_a_fault(case):
    with Cluster(1, case.folder) as cluster:
        for pid in range(300):
            cluster.say_as_kernel("n1", f"Out of memory: Killed process {pid} (python)")
        cluster.say_as_kernel("n1", "amdgpu 0000:08:00.0: device lost from bus!")
        assert "a GPU is gone" in run(cluster.ssh, "n1", f"{TESON.absolute()} health", status=1)


def test_launchers_under_srun_do_not_wait_for_a_rejected_node(case):
    check = "[ $SLURMD_NODENAME = n2 ] && echo admission: faulty: GPU 0 || echo admission: healthy"
    python = write_program(
        case.folder / "python", f'case $1 in *gpu_check.py) {check};; *) exec {PYTHON} "$@";; esac'
    )
    with Slurm(2, case.folder, gpus=2) as slurm:
        said = run(
            *(*slurm.prefix, "srun", "--nodes=2", "--gpus-per-node=2", f"--chdir={case.folder}"),
            *(TESON.absolute(), "torchrun", "--nnodes=2", "--rdzv-backend=c10d"),
            *("--rdzv-endpoint=10.78.0.1:29500", "--no-python", "true"),
            env=slurm.environment() | {"TESON_PYTHON": str(python)},
            timeout=300,
            status=1,
        )
    assert "1 of 2 nodes are healthy; host 'n2'" in said, said
