"""What TRL's client imports from vLLM. A socket takes the place of the NCCL group."""

import collections
import os
import socket
import sys
import types
from concurrent.futures import ThreadPoolExecutor

import requests
import torch

__version__, __path__ = os.environ.get("STAND_IN_VLLM", "0.35.0"), []
LLM = RequestOutput = SamplingParams = StructuredOutputsParams = None
ParamMeta = collections.namedtuple("ParamMeta", "name dtype shape")
WeightSource, NCCLTrainerInitInfo = object, dict
_TRANSFER = "distributed.weight_transfer"
for name in ("sampling_params", "utils.network_utils"):
    sys.modules[f"vllm.{name}"] = sys.modules[__name__]
for name in ("nccl_common", "packed_tensor", "base", "clients", "nccl_engine"):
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


class HTTPVLLMWeightSyncClient:
    def __init__(self, base_url, timeout):
        self.base_url = base_url

    def post(self, endpoint, **body):
        requests.post(f"{self.base_url}/{endpoint}", json=body).raise_for_status()


class NCCLTrainerWeightTransferEngine:
    """As vLLM's, it names the tensors only in its first update."""

    @classmethod
    def trainer_init(cls, info, *, client, source):
        engine = cls()
        engine.client, engine.source, engine.has_sent = client, source, False
        with ThreadPoolExecutor() as pool:
            joined = pool.submit(client.post, "init_weight_transfer_engine", init_info=info)
            engine.model_update_group = trainer_init(info)
            joined.result()
        return engine

    def send_weights(self):
        info, metadata = {}, self.source.metadata
        if not self.has_sent:
            info["dtype_names"] = [str(each.dtype).removeprefix("torch.") for each in metadata]
            info["shapes"] = [each.shape for each in metadata]
        self.client.post("start_weight_update")
        with ThreadPoolExecutor() as pool:
            received = pool.submit(self.client.post, "update_weights", update_info=info)
            weights = self.source.iter_full()
            packed_nccl_broadcast_producer(weights, self.model_update_group, 0, lambda x: x[1])
            received.result()
        self.has_sent = True
        self.client.post("finish_weight_update")
