"""Runs jobs on torch's CUDA build and mock H100s (docs/guides/gpu.md)."""

import os
import subprocess

import launching
import pytest
from harness import SOURCE
from interpreter import PACKAGE

FOLDER, SCRIPTS = SOURCE / "build/cuda", SOURCE / "tests/cuda/scripts"
PYTHON, LOOP = FOLDER / "venv/bin/python", SCRIPTS / "loop.py"
WAITING, SHARDS = ["cluster.min_replicas=2"], ["--shards=2"]


def environment(folder=FOLDER, **controls):
    if not (folder / "mock/libmock_operators.so").exists():
        pytest.skip("no mock GPUs; run make check-cuda")
    (libtorch,) = folder.glob("venv/lib/*/site-packages/torch/lib")
    return {
        "LD_PRELOAD": str(folder / "mock/libcuda.so.1"),
        "LD_LIBRARY_PATH": f"{folder / 'mock'}:{libtorch}",
        "TESON_DEVICE_PLUGIN": "",  # It stands for the driver's device file.
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "USE_HUB_KERNELS": "NO",
        **{f"MOCK_CUDA_{name.upper()}": str(value) for name, value in controls.items()},
    }


def launch(case, name, command, sets=(), controls=None, status=0, env=None, **arguments):
    sets, env = [f"model.python={PYTHON}", *sets], environment(**controls or {}) | (env or {})
    run = launching.start(case, name, command, sets=sets, env=env, **arguments).wait(600)
    assert run.status == status and "corruption" not in run.text(), run.text()[-4000:]
    return run


def plain_output(command, cwd=None, **controls):
    """Runs a script under plain Python, on one mock GPU."""
    env = os.environ | environment(gpus=1, **controls) | launching.ENVIRONMENT
    env["PYTHONPATH"] = str(PACKAGE)
    return subprocess.check_output([PYTHON, *command], env=env, cwd=cwd, text=True)
