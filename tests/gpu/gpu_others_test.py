"""`teson torchrun`, `teson run` and the kernels of attention on GPUs."""

import re

import actor_programs
import on_gpus
import pytest
import torchrunning
from on_gpus import IS_REAL, SCRIPTS, finish, needs_real_gpu, plain

pytestmark = pytest.mark.soak

DDP = SCRIPTS / "ddp.py"


def weights_in(text):
    return re.findall(r"WEIGHTS (\w+)", text)[-1]


@needs_real_gpu("collective of torch's own NCCL backend")
def test_ddp_has_the_weights_of_torchrun_after_a_kill(case):
    words = ["--master-addr=127.0.0.1", "--nproc-per-node=2", DDP]
    run = finish(torchrunning.start(case, *words, "kill", **on_gpus.environment()))
    assert torchrunning.MATCHES in run.text(), run.text()
    port = f"--master-port={torchrunning.free_port()}"
    expected = plain(case, "-m", "torch.distributed.run", port, *words, on_one_gpu=False)
    assert weights_in(run.text()) == weights_in(expected)


@needs_real_gpu("device-side assert")
def test_a_device_side_assert_under_torchrun_blames_no_host(case):
    words = ["--master-addr=127.0.0.1", "--nproc-per-node=1", DDP, "label"]
    run = finish(torchrunning.start(case, *words, **on_gpus.environment()), status=1)
    assert "device-side assert" in run.text() and 'ddp.py", line' in run.text(), run.text()
    on_gpus.assert_blames_no_host(run)


def test_a_generator_pulls_the_weights_of_a_sharded_learner(case):
    run = actor_programs.start(case, SCRIPTS / "learner.py", env=on_gpus.environment())
    assert "has followed" in actor_programs.finish(case, run, seconds=on_gpus.SECONDS)


def test_attention_agrees_with_float64_and_repeats_its_bits(case):
    text = plain(case, SCRIPTS / "attention.py", *([1000, "large"] if IS_REAL else [1]))
    kernels = dict(re.findall(r"LENGTH (\d+) (\w+)", text))
    assert kernels.pop("500") == "flash", text
    assert set(kernels.values()) == {"cudnn" if "CAPABILITY 9" in text else "flash"}, text
