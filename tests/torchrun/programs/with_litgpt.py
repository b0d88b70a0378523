"""`litgpt pretrain` for 25 steps, with a save after every tenth. It resumes with `--resume=true`.

With STRATEGY=ddp, Fabric saves through a buffer, as on one GPU. litgpt's own choice is FSDP.
"""

import json
import os
import sys

import shims
import torch
from lightning import Fabric
from lightning.fabric.connector import _Connector
from litgpt import pretrain
from litgpt.data import DataModule
from litgpt.utils import CLI
from torch.distributed.fsdp import FullStateDictConfig, FullyShardedDataParallel


class Stream(torch.utils.data.IterableDataset):
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            seed = 2 * self.position + int(os.environ["RANK"])
            yield torch.randint(64, (17,), generator=torch.Generator().manual_seed(seed))


class StreamingLoader(torch.utils.data.DataLoader):
    """litgpt leaves the position to its loader, which is litdata's in its own data modules."""

    def state_dict(self):
        return {"position": self.dataset.position}

    def load_state_dict(self, state):
        self.dataset.position = state["position"]


class Tokens(DataModule):
    def train_dataloader(self):
        return StreamingLoader(Stream(), batch_size=2)

    val_dataloader = train_dataloader


shims.kill_at_step(13)
pretrain.TinyLlama = Tokens
if os.environ.get("STRATEGY") == "ddp":
    shims.force(Fabric, "__init__", strategy="ddp")
else:
    _Connector._check_strategy_and_fallback = shims.do_nothing  # It refuses FSDP on CPUs.
    torch.cpu.device_count = lambda: int(os.environ["LOCAL_WORLD_SIZE"])
    shims.force(FullyShardedDataParallel, "__init__", device_id=torch.device("cpu"))
    shims.force(FullStateDictConfig, "__init__", offload_to_cpu=False)  # That crashes on CPUs.

sizes = {"n_layer": 1, "n_embd": 32, "n_head": 2, "block_size": 16, "padded_vocab_size": 64}
words = f"""--devices {os.environ["LOCAL_WORLD_SIZE"]} --precision 32-true --eval.max_iters 2
    --train.global_batch_size 8 --train.micro_batch_size 2 --train.max_tokens {25 * 8 * 16}
    --train.lr_warmup_steps 2 --train.save_interval 10"""
sys.argv[1:1] = ["tiny", "--model_config", json.dumps(sizes), *words.split()]
CLI(pretrain.setup)
