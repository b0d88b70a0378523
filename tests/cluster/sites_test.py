"""What sites differ in: containers under SLURM, the GPUs' fabric, and old kernels."""

import os
import shutil

import on_device
import pytest
from chain import events
from harness import ENDLESS, TESON, wait_until
from interpreter import PYTHON, needs_python
from launching import PATIENT, SCRIPTS, launch, sha_of
from slurm import Slurm
from torchrunning import DDP, MATCHES, expect, start

pytestmark = pytest.mark.soak

# Like Apptainer and Pyxis, it keeps the environment but has the image's PATH and none of SLURM's
# commands. The build appears only inside, in the image's folder.
CONTAINER = """#!/bin/sh
[ "$1" = --inside ] || exec unshare --mount "$0" --inside "$@"
shift
for name in srun sbatch salloc squeue scontrol scancel sinfo; do
  mount --bind /dev/null /usr/bin/$name
done
mount --bind {build} {image}
export PATH={image}/bin:/usr/bin:/bin TESON_PYTHON="${{TESON_PYTHON:-{python}}}"
exec "$@"
"""
# Pyxis puts the whole task into the container, and starts it in the image's working directory.
PYXIS = """words=()
for word; do
  case $word in
    --container-image=*) image=(env --chdir=/ "${word#*=}") ;;
    /bin/sh) words+=("${image[@]}" "$word") ;;
    *) words+=("$word") ;;
  esac
done
exec $real "${words[@]}"
"""


def make_container(case):
    """Returns its command, and a `teson` for the outside that has no worker and no Python."""
    image, outside, command = (case.folder / name for name in ("image", "outside", "container"))
    image.mkdir()
    outside.mkdir()
    build = TESON.resolve().parents[1]
    command.write_text(CONTAINER.format(build=build, image=image, python=PYTHON))
    command.chmod(0o755)
    return command, shutil.copy(TESON, outside)


def test_variables_reach_the_job_on_a_site_that_exports_none(case):
    say = f'echo "$TOKEN $SLURM_OOM_KILL_STEP" > {case.folder}/seen.$RANK'
    with Slurm(2, case.folder) as slurm:
        site = slurm.environment() | {"SBATCH_EXPORT": "NONE", "TOKEN": "kept"}
        words = ["--nnodes=2", "--env=TOKEN", "--no-python", "sh", "-c", say]
        expect(start(case, *words, prefix=slurm.prefix, **site), 0)
    assert [(case.folder / f"seen.{rank}").read_text() for rank in "01"] == ["kept 0\n"] * 2


def test_a_script_survives_a_kill_in_a_container(case):
    needs_python()
    container, teson = make_container(case)
    script = [SCRIPTS / "loop.py", "out.json", "dropout"]
    with Slurm(2, case.folder) as slurm:
        # The prefix drops the build's own `teson`.
        outside = ["sh", "-c", f'cd {case.folder} && shift && exec {teson} "$@"', "sh"]
        run = launch(
            case,
            "run",
            script,
            replicas=2,
            inject=["kill:replica=1,step=3"],
            sets=["cluster.min_replicas=2", "model.python=python3"],
            options=["--nodes=2", f"--container={container}"],
            prefix=[*slurm.prefix, *outside],
            env={**slurm.environment(), "TESON_PYTHON": "/no/python"},
        )
    assert len(run.summary()["failures"]) == 1, run.text()
    assert sha_of(run) == sha_of(launch(case, "plain", script))


def test_a_torchrun_job_resumes_in_containers(case):
    needs_python()
    container, _ = make_container(case)
    with Slurm(2, case.folder) as slurm:
        prefix = [*slurm.prefix, "env", f"--chdir={case.folder}"]
        words = ["--nnodes=2", f"--container={container}", DDP, "out"]
        run = start(case, *words, prefix=prefix, FAULTS="kill:14", **slurm.environment())
        expect(run, 0, "on 2 ranks", f"from step 10 ({MATCHES}")


def test_time_stops_a_torchrun_job_in_a_container_without_slurms_commands(case):
    """A batch file requeues the job for this status."""
    needs_python()
    container, _ = make_container(case)
    run = start(case, "--time=20s", DDP, "out", "steps=100000000", prefix=[container])
    assert expect(run, 0).summary()["status"] == "stopped", run.text()


def test_a_job_in_pyxis_validates_and_saves_when_it_is_preempted(case):
    container, teson = make_container(case)
    with Slurm(2, case.folder) as slurm:
        run = case.start(
            sets=[*ENDLESS, *PATIENT, "train.evaluate_batches=1", "checkpoint.every=10"],
            arguments=["--nodes=2", f"--container=--container-image={container}"],
            program=teson,
            prefix=[*slurm.prefix, "env", f"--chdir={case.folder}"],
            env=slurm.wrap("srun", PYXIS),
        )
        wait_until(lambda: events(run, "evaluation"), 120, run.text)
        assert os.readlink(f"/proc/{slurm.trains('n2')[0]}/cwd") == str(case.folder)
        slurm.run("sbatch", "--partition=urgent", "--nodes=2", "--output=/dev/null", "--wrap=true")
        wait_until(lambda: (run.folder / "summary.json").exists(), 40, run.text)
        assert run.summary()["status"] == "stopped", run.text()
        assert events(run, "checkpoint")[-1]["step"] == run.step(), run.text()


def test_a_gpu_job_names_its_network(case):
    for name, variables, expected in [
        ("verbs", {"NCCL_NET": "IB"}, "NCCL uses network IB"),
        ("sockets", {}, "NCCL uses TCP"),
        ("staging", {"TESON_HOST_STAGING": "1"}, "through host memory and TCP"),
    ]:
        (case.folder / name).mkdir()
        with Slurm(2, case.folder / name, gpus=1) as slurm:
            run = case.start(
                f"{name}/run",
                sets=[*on_device.SETS, *ENDLESS],
                arguments=["--nodes=2", "--gpus-per-node=1"],
                prefix=slurm.prefix,
                env={**slurm.environment(), **on_device.environment(count=1), **variables},
            )
            run.wait_text(expected)


def test_a_kernel_without_pidfd_trains_and_recovers(case):
    if not shutil.which("strace"):
        pytest.skip("no strace")
    calls = "pidfd_open,pidfd_send_signal"
    old_kernel = ["strace", "-f", "--seccomp-bpf", "-o", case.folder / "calls"]
    old_kernel += [f"--trace={calls}", f"--inject={calls}:error=ENOSYS"]
    sets = ["train.steps=20", "cluster.min_replicas=2", "cluster.heartbeat_ms=300"]
    faults = ["kill:replica=0,step=5", "hang:replica=1,step=10"]
    run = case.train(sets=sets, inject=faults, prefix=old_kernel)
    assert "(INJECTED)" in (case.folder / "calls").read_text()
    assert [row["cause"] for row in run.summary()["failures"]] == ["SIGKILL", "hang"], run.text()
