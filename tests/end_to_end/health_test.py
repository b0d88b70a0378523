# ctest: parallel
"""teson health: what it says of a machine whose GPUs count errors, or whose driver hangs. The driver is a script in the place of nvidia-smi."""

import json
import os
import shutil
import subprocess

from harness import TESON, Skip, main


def health(case, driver, *arguments, tool="nvidia-smi"):
    """What it prints, for a driver that does this."""
    (case.folder / "nvidia-smi").unlink(missing_ok=True)
    program = case.folder / tool
    program.write_text(f"#!/bin/sh\n{driver}\n")
    program.chmod(0o755)
    done = subprocess.run([TESON, "health", case.folder, *arguments], env={**os.environ, "PATH": f"{case.folder}:{os.environ['PATH']}"},
                          capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == (1 if "sick: " in done.stdout else 0), done
    return done.stdout


def a_gpu_that_counts_errors_makes_the_machine_sick(case):
    text = health(case, "echo '00000000:3B:00.0, 2, Not Active, Not Active'")
    assert "sick: a GPU's memory is faulty" in text and "3B:00.0" in text, text
    text = health(case, "echo '00000000:3B:00.0, 0, Active, Not Active'")
    assert "note: a GPU is too hot" in text and "GPU's memory" not in text, text


def dead_and_missing_gpus_are_found(case):
    healthy = "echo '00000000:18:00.0, 0, Not Active, Not Active, P0'"
    assert "GPU" not in health(case, f"{healthy}; {healthy}", "--gpus", "2")
    assert "sick: expected 2 GPUs, found 1" in health(case, healthy, "--gpus", "2")
    for driver, finding in (
            (f"{healthy}; echo 'Unable to determine the device handle for GPU0000:2A:00.0: Unknown Error' >&2; exit 255", "sick: a GPU is gone"),
            ("echo '00000000:2A:00.0, [N/A], [N/A], [N/A], [GPU requires reset]'", "sick: a GPU needs a reset"),
            ("echo 'Failed to initialize NVML: Driver/library version mismatch'; exit 18", "sick: the NVIDIA driver was upgraded"),
            ("exit 15", "sick: nvidia-smi exits with status 15"),
            ("echo 'No devices were found'; exit 6", "note: nvidia-smi exits with status 6: No devices")):
        assert finding in health(case, driver), driver
    assert "sick: expected 8 GPUs, found 0" in health(case, "echo 'No devices were found'; exit 6", "--gpus", "8")


def amd_smi_is_asked_too(case):
    if shutil.which("nvidia-smi"):
        raise Skip("this machine's nvidia-smi would be asked instead")

    def amd(errors, *arguments):
        gpus = [{"gpu": number, "ecc": {"total_correctable_count": 7, "total_uncorrectable_count": count}} for number, count in enumerate(errors)]
        return health(case, f"[ \"$*\" = 'metric --ecc --json' ] && echo '{json.dumps({'gpu_data': gpus})}'", *arguments, tool="amd-smi")

    assert "GPU" not in amd([0, 0], "--gpus", "2")
    assert "sick: a GPU has uncorrectable ECC errors" in amd([0, 1])
    assert "sick: expected 8 GPUs, found 7" in amd([0] * 7, "--gpus", "8")
    no_driver = "echo 'ERROR:root:Unable to detect any GPU devices, check amdgpu version and module status' >&2; exit 255"
    assert "sick: expected 8 GPUs, found 0" in health(case, no_driver, "--gpus", "8", tool="amd-smi")


def a_driver_that_hangs_is_not_waited_for(case):
    text = health(case, "exec sleep 1000")
    assert "note: GPUs are not checked: 'nvidia-smi' does not answer" in text, text


if __name__ == "__main__":
    main(a_gpu_that_counts_errors_makes_the_machine_sick, a_driver_that_hangs_is_not_waited_for, dead_and_missing_gpus_are_found, amd_smi_is_asked_too)
