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


class Tokens(DataModule):
    def train_dataloader(self):
        tokens = torch.randint(64, (200, 17), generator=torch.Generator().manual_seed(0))
        return torch.utils.data.DataLoader(tokens, batch_size=2)

    val_dataloader = train_dataloader


shims.kill_at_step(13)
pretrain.TinyLlama = Tokens
if os.environ.get("STRATEGY") == "ddp":
    shims.force(Fabric, "__init__", strategy="ddp")
    shims.force(Fabric, "load", weights_only=False)  # The checkpoint holds our plain loader.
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
