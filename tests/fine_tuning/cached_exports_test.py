"""A cached export gives the bits of a fresh one, and is used only while it holds."""

import shutil

import exports
import pytest
from exports import torch
from preparing import need, says

pytestmark = pytest.mark.soak

need("peft")
IMPORTS = {"PYTHONPROFILEIMPORTTIME": "1"}


def train(case, settings, name, *words):
    """The hash of the weights, and whether the model was built to be exported or tried."""
    said = exports.train(case, settings, *words, name=name, env=IMPORTS).stderr
    is_built = (
        "teson.training.models.export.prepare" in said
        or "teson.training.models.export.trial" in said
    )
    assert is_built or "torch._dynamo" not in said
    return exports.summary(case, name)["weights_sha256"], is_built, said


def test_runs_and_resumes_reuse_an_export(case):
    base = case.folder / "base"
    data, _ = exports.chat_data(case, exports.save_tiny(base, "llama", torch.bfloat16))
    settings = {**data, "train.init_from": "base", "lora.rank": 4, "optimizer.schedule": "constant"}
    longer = {**settings, "train.steps": 5, "optimizer.learning_rate": 0.01}
    expected, is_built, _ = train(case, longer, "fresh")
    assert is_built

    shutil.rmtree(case.folder / ".cache")
    assert train(case, settings, "trial")[1]
    found, is_built, said = train(case, longer, "second")
    assert (found, is_built) == (expected, False)
    says(said, "match eager PyTorch's (cached)")
    assert not train(case, longer, "resumed", "--steps", 3)[1]
    assert train(case, longer, "resumed")[:2] == (expected, False)

    # The seed decides the adapters' initial values.
    found, is_built, _ = train(case, {**longer, "train.seed": 2}, "seed")
    assert is_built and found != expected
    exports.save_tiny(base, "llama", torch.bfloat16, rms_norm_eps=0.1)
    found, is_built, _ = train(case, longer, "changed")
    assert is_built and found != expected
