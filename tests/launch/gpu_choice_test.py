"""The variables by which a worker chooses its AMD GPU. torch's own parser reads them."""

import pytest
from interpreter import PACKAGE, PYTHON
from user import run

pytestmark = pytest.mark.soak

CHOOSES = """
import os, torch, types
from teson.launch.runtime.gpu_choice import show_one_gpu
torch.version.hip, torch.cuda._raw_device_count_amdsmi = "7.1", lambda: 8
torch._C._cuda_init = torch._C._cuda_getCurrentRawStream = lambda: None
library = types.SimpleNamespace(teson_choose_gpu=lambda count, names: count - 1)
for device, given, expected in [
    ("cuda", {}, [7]),
    ("cuda", {"CUDA": "0,1", "ROCR": "0,1"}, [1]),
    ("cuda", {"CUDA": "0,1", "HIP": "4,5"}, [5]),
    ("cuda", {"CUDA": "1,2", "ROCR": "0,1,2,3"}, [2]),
    ("cpu", {"HIP": "4,5"}, []),
    ("cpu", {"ROCR": "0,1,2,3"}, []),
]:
    os.environ.clear()
    os.environ.update({f"{name}_VISIBLE_DEVICES": value for name, value in given.items()})
    show_one_gpu(types.SimpleNamespace(settings={"train.device": device}, library=library, pid=0))
    assert torch.cuda._parse_visible_devices() == expected, given
    assert os.getenv("HIP_VISIBLE_DEVICES", "") == os.environ["CUDA_VISIBLE_DEVICES"], given
"""

PLAIN_RUN = """
import json, os, pathlib, sys, torch
from teson.launch import current
from teson.launch.integrations import reference
torch.version.hip = "7.1"
reference._Comparison = lambda folder: None
current.runner = lambda: reference
folder = pathlib.Path(sys.argv[1])
for device, given, expected in [
    ("cuda", {}, [0]),
    ("cuda", {"CUDA": "2,3"}, [2]),
    ("cuda", {"HIP": "4,5"}, [4]),
    ("cuda", {"CUDA": "0,1,2,3", "ROCR": "0,1,2,3"}, [0]),
    ("cpu", {"HIP": "4,5"}, []),
    ("cpu", {"ROCR": "0,1,2,3"}, []),
]:
    os.environ.clear()
    os.environ.update({f"{name}_VISIBLE_DEVICES": value for name, value in given.items()})
    settings = {"train.device": device, "train.seed": 0, "script.command": []}
    (folder / "settings.json").write_text(json.dumps(settings))
    reference.prepare(folder)
    assert torch.cuda._parse_visible_devices() == expected, given
"""


def test_the_plain_run_of_a_check_sees_one_gpu(tmp_path):
    run(PYTHON, "-c", PLAIN_RUN, tmp_path, env={"PYTHONPATH": str(PACKAGE)})


def test_both_variables_name_one_gpu_as_vllm_demands():
    run(PYTHON, "-c", CHOOSES, env={"PYTHONPATH": str(PACKAGE)})
