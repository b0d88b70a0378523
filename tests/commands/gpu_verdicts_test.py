"""`teson health` calls GPUs healthy, faulty or not checked."""

import shutil
import subprocess

import pytest
from gpu_tools import AMD_COUNTERS, USELESS, amd_smi, nvidia_smi, write_program
from harness import TESON

pytestmark = pytest.mark.one_process


def findings(folder, *options, teson=TESON, **variables):
    command, env = [teson, "health", folder, *options], {"PATH": str(folder), **variables}
    said = subprocess.run(command, env=env, capture_output=True, text=True, check=False).stdout
    assert said
    return [line for line in said.splitlines() if "GPU" in line]


@pytest.mark.parametrize("release", AMD_COUNTERS)
def test_each_release_of_amd_smi_is_read_between_warnings(tmp_path, release):
    write_program(tmp_path / "nvidia-smi", "echo 'NVIDIA-SMI has failed'; exit 9")
    for errors in ([0], [0, "N/A"], [2], [0, 2]):
        write_program(tmp_path / "amd-smi", f"echo [WARN] a; {amd_smi(errors, release)}; echo b")
        found = [line.split(":")[:2] for line in findings(tmp_path, f"--gpus={len(errors)}")]
        assert found == [["sick", " a GPU has uncorrectable ECC errors"]] * errors.count(2)
    assert "sick: expected 8 GPUs, found 2" in findings(tmp_path, "--gpus=8")


@pytest.mark.parametrize("checker", ["nvidia-smi", "amd-smi", "teson-worker"])
def test_a_useless_or_missing_checker_blames_no_host(tmp_path, checker):
    teson = shutil.copy(TESON, tmp_path)
    for commands in USELESS.values():
        write_program(tmp_path / checker, commands)
        found = findings(tmp_path, "--gpus=8", "--test", teson=teson)
        assert [line.split(":")[:2] for line in found] == [["note", " GPUs are not checked"]] * 2


def test_mig_instances_are_not_missing_gpus(tmp_path):
    write_program(tmp_path / "nvidia-smi", nvidia_smi([0]))
    assert not findings(tmp_path, "--gpus=2", CUDA_VISIBLE_DEVICES="MIG-c6d4f1ef,MIG-cba663e8")
