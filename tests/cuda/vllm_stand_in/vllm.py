"""What TRL's client imports from vLLM. A socket takes the place of the NCCL group."""

import os
import socket
import sys
import types

import torch

__version__, __path__ = "0.35.0", []
LLM = RequestOutput = SamplingParams = StructuredOutputsParams = None
_TRANSFER = "distributed.weight_transfer"
for name in ("sampling_params", "utils.network_utils"):
    sys.modules[f"vllm.{name}"] = sys.modules[__name__]
for name in ("nccl_common", "packed_tensor"):
    sys.modules[f"vllm.{_TRANSFER}.{name}"] = sys.modules[__name__]


def get_ip():
    return "127.0.0.1"


def trainer_init(info):
    if os.environ.get("NCCL_COMM_BLOCKING") == "0":  # vLLM takes ncclInProgress for an error.
        raise RuntimeError("NCCL error: NCCL operation in progress")
    store = socket.create_server((info["master_address"], info["master_port"]))
    link = store.accept()[0]
    link.sendall(b"%16d" % os.getpid())
    return types.SimpleNamespace(group=types.SimpleNamespace(store=store), link=link)


def packed_nccl_broadcast_producer(iterator, group, src, post_iter_func):
    (stream := torch.cuda.Stream()).wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for tensor in map(post_iter_func, iterator):
            assert type(tensor) is torch.Tensor and tensor.is_cuda
            group.link.sendall(tensor.flatten().view(torch.uint8).cpu().numpy())
