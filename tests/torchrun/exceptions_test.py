"""A rank classifies its exception by type and origin, and not by what the message mentions."""

import datetime

import pytest

from teson.torchrun.exceptions import classify
from teson.torchrun.messages import FailureKind

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.one_process

GLOO = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547] Connection closed by peer"


def kind_of(function, *arguments):
    with pytest.raises(Exception) as raised:
        function(*arguments)
    return classify(raised.value)


def throw(error, cause=None):
    raise error from cause


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("CUDA error: the script says so"),
        RuntimeError("NCCL is not what this script wants"),
        RuntimeError(GLOO),
        ConnectionResetError(104, "Connection reset by peer"),
        KeyError("hang"),
    ],
)
def test_what_a_script_raises_is_its_own_whatever_it_says(error):
    assert kind_of(throw, error) == FailureKind.EXCEPTION


def test_a_native_error_that_mentions_cuda_is_the_scripts_own():
    message = "Input type (CUDABFloat16Type) and weight type (torch.FloatTensor) should be the same"
    assert kind_of(torch._assert_scalar, False, message) == FailureKind.EXCEPTION


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (GLOO, FailureKind.COLLECTIVE),
        ("NCCL communicator was aborted on rank 1.", FailureKind.COLLECTIVE),
        ("CUDA error: uncorrectable ECC error encountered", FailureKind.GPU_ERROR),
    ],
)
def test_a_native_error_has_the_origin_of_its_stamp(message, expected):
    assert kind_of(torch._assert_scalar, False, message) == expected


def test_torchs_own_types_count_also_behind_a_wrapper():
    store = torch.distributed.HashStore()
    assert kind_of(store.wait, ["key"], datetime.timedelta(seconds=0.01)) == FailureKind.COLLECTIVE
    cause = torch.cuda.OutOfMemoryError("no room")
    assert kind_of(throw, RuntimeError("stage 2 failed"), cause) == FailureKind.OUT_OF_MEMORY
