"""`teson doctor` reports versions, and names what would stop a run."""

import platform
import re
import shutil

import on_device
import pytest
from harness import TESON
from operating import doctor


@pytest.mark.slow
def test_versions_fabric_and_storage_are_reported(case):
    env = on_device.environment(count=1) | {"HF_TOKEN": "hf_secret"}
    (folder := case.folder / "runs").mkdir()
    text = doctor(case, folder, "prlimit", "--memlock=4096:65536", env=env)
    for part in (platform.release(), "GPU 0: ", "NCCL uses TCP", "lock only 64 KiB", "GB free"):
        assert part in text, text
    assert "hf_secret" not in text and "slurm 24.11.5" in text and not list(folder.iterdir()), text


def test_few_files_and_a_read_only_folder_are_problems_and_another_torch_is_none(case):
    programs = case.folder / "teson/bin"
    programs.mkdir(parents=True)
    (programs / "torch_version").write_text("2.13.0")
    (case.folder / "torch").mkdir()
    (case.folder / "torch/version.py").write_text("__version__ = '2.14.1'\n")
    text = doctor(case, "/proc", "prlimit", "--nofile=32", program=shutil.copy(TESON, programs))
    assert re.findall(r"(?m)^(\w+) +PROBLEM", text)[:2] == ["limits", "storage"], text
    for line in (
        "commands +torchrun and run work here, and launch with",
        "train does not: .*found 2.14.1",
        "PROBLEM.*ulimit",
    ):
        assert re.search(line, text), text
