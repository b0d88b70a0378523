# ctest: parallel
"""teson health: what it says of a machine whose GPUs count errors, or whose driver hangs. The driver is a script in the place of nvidia-smi."""

import os
import subprocess

from harness import TESON, main


def health(case, driver):
    """What it prints, for a driver that does this."""
    program = case.folder / "nvidia-smi"
    program.write_text(f"#!/bin/sh\n{driver}\n")
    program.chmod(0o755)
    done = subprocess.run([TESON, "health", case.folder], env={**os.environ, "PATH": f"{case.folder}:{os.environ['PATH']}"},
                          capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == (1 if "sick: " in done.stdout else 0), done
    return done.stdout


def a_gpu_that_counts_errors_makes_the_machine_sick(case):
    text = health(case, "echo '00000000:3B:00.0, 2, Not Active, Not Active'")
    assert "sick: a GPU's memory is faulty" in text and "3B:00.0" in text, text
    text = health(case, "echo '00000000:3B:00.0, 0, Active, Not Active'")
    assert "note: a GPU is too hot" in text and "GPU's memory" not in text, text


def a_driver_that_hangs_is_not_waited_for(case):
    text = health(case, "exec sleep 1000")
    assert "sick: the driver of the GPUs does not answer" in text, text


if __name__ == "__main__":
    main(a_gpu_that_counts_errors_makes_the_machine_sick, a_driver_that_hangs_is_not_waited_for)
