"""Builds of torch for ROCm whose attention ignores the switch for deterministic algorithms."""

import pytest
from interpreter import PACKAGE, PYTHON, needs
from launching import launch
from user import run

pytestmark = pytest.mark.soak

AS_ROCM = """
import types, torch
def pretend(release, hip, architecture):
    gpu = types.SimpleNamespace(major=9, multi_processor_count=304, gcnArchName=architecture)
    torch.__version__, torch.version.hip = release, hip
    torch.cuda.is_available = lambda: True
    torch.cuda.get_device_properties = lambda _: gpu
"""

SPLITS = """
from teson.launch.integrations.transformers import attention
class OnGpu(torch.Tensor):
    is_cuda = True
class Functions(dict):
    register = dict.__setitem__
def sdpa(module, query, key, value, mask, **_):
    has_mask.append(mask is not None)
    return query.transpose(1, 2), None
functions = Functions(sdpa=sdpa)
attention.register(functions)
query = torch.zeros(1, 2, 8, 4).half().as_subclass(OnGpu)
padded = (torch.ones(8, 8).tril().bool() & (torch.arange(8) < 5))[None, None]
for release, hip, architecture, keeps_mask in [
    ("2.9.1+rocm6.4", "6.4", "gfx942:sramecc+:xnack-", True),
    ("2.12.0a0+git1234", "7.2", "gfx950", True),
    ("2.8.0+rocm6.4", "6.4", "gfx942", False),
    ("2.13.0+rocm7.2", "7.2", "gfx942", False),
    ("2.12.0+rocm7.2", "7.2", "gfx90a", False),
    ("2.12.0+cu130", None, "NVIDIA H100", False),
]:
    pretend(release, hip, architecture)
    has_mask = []
    functions["sdpa"](None, query, query, query, padded)
    assert set(has_mask) == {keeps_mask}, (release, architecture, has_mask)
"""

UNREPEATABLE = """
import os, teson
from teson.launch import current
job = teson.join()
current.runner().workers._must_repeat = True  # as on a GPU
model = torch.nn.Linear(2, 2)
job.keep(model=model)
def forward_backward(_):
    noise = int.from_bytes(os.urandom(3), "little")
    (model(torch.ones(2)).sum() * noise).backward()
    pretend("2.11.0+rocm7.1", "7.1", "gfx942")
for _ in job.steps(range(2)):
    job.accumulate(forward_backward, [0])
"""


def test_masks_are_not_split_into_calls_that_may_be_nondeterministic():
    needs("transformers")
    run(PYTHON, "-c", AS_ROCM + SPLITS, env={"PYTHONPATH": str(PACKAGE)})


def test_the_refusal_names_the_newer_torch(case):
    (case.folder / "train.py").write_text(AS_ROCM + UNREPEATABLE)
    said = " ".join(launch(case, "run", ["train.py"], status=2).text().split())
    assert "two different gradients" in said, said
    assert "torch 2.11.0+rocm7.1 may be that kernel: install torch 2.13 or later" in said, said
