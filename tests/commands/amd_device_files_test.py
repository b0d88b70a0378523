"""A user or a pod that may not open AMD's device files is told which group it needs."""

import os
import re
import subprocess

import pytest
from harness import TESON, TINY

pytestmark = pytest.mark.one_process

REMEDY = "cannot open {}, which belongs to group 106. On Kubernetes, give --group 106"


def on_host(files, groups, *words):
    """Runs `teson` with a /dev of its own. Without capabilities, root is like any other user."""
    if os.geteuid() != 0 or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("a /dev with files of another group needs root")
    setup = "mount -t tmpfs none /dev; mkdir /dev/dri; mknod /dev/null c 1 3; "
    for name, mode in files.items():
        setup += f"install --owner=1 --group=106 --mode={mode} /dev/null {name}; "
    user = ["setpriv", f"--groups={groups}", "--bounding-set=-all", "--inh-caps=-all"]
    command = ["unshare", "--mount", "sh", "-ec", setup + 'exec "$@"', "sh", *user, TESON, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


@pytest.mark.parametrize("locked", ["/dev/kfd", "/dev/dri/renderD128"])
def test_a_host_whose_gpus_cannot_be_opened_is_unhealthy(tmp_path, locked):
    files = {"/dev/kfd": 666, "/dev/dri/renderD128": 666, locked: 660}
    health = ["health", tmp_path, "--gpus=8"]
    assert f"sick: this user {REMEDY.format(locked)}" in on_host(files, 44, *health)
    assert "cannot open" not in on_host(files, 106, *health)


def test_a_job_that_needs_no_amd_gpu_is_not_failed(tmp_path):
    assert "note: this user cannot open" in on_host({"/dev/kfd": 660}, 44, "health", tmp_path)
    beside_nvidia = {"/dev/kfd": 660, "/dev/nvidiactl": 666}
    assert "cannot open" not in on_host(beside_nvidia, 44, "health", tmp_path, "--gpus=8")


@pytest.mark.slow
def test_the_admission_check_and_a_local_job_name_the_group(tmp_path):
    remedy = REMEDY.format("/dev/kfd")
    said = on_host({"/dev/kfd": 660}, 44, "health", tmp_path, "--test")
    assert f"sick: this user {remedy}" in said, said
    job = ["train", TINY, "--set", "train.device=cuda", "--set", f"run.dir={tmp_path / 'run'}"]
    said = on_host({"/dev/kfd": 660}, 44, *job)
    assert remedy in " ".join(said.split()), said


@pytest.mark.parametrize(
    "options, expected", [([], "44,109,110,992,993"), (["--group=106"], "106")]
)
def test_pods_get_the_usual_groups_of_amd_gpus(tmp_path, options, expected):
    command = [TESON, "train", TINY, "--on=kubernetes", "--image=none", "--nodes=2", "--dry-run"]
    command += ["--gpus-per-node=1", "--gpu-resource=amd.com/gpu", *options]
    objects = subprocess.check_output(command, text=True, cwd=tmp_path)
    assert re.search(r"supplementalGroups: \[(.*)\]", objects)[1].replace(" ", "") == expected
