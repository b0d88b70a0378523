"""Megatron-LM's own `pretrain`, as pretrain_gpt.py calls it, on a CPU that poses as a GPU.

The arguments are Megatron-LM's. While the file `slow` exists, steps are slow.
"""

import contextlib
import hashlib
import os
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import shims
import torch
import with_megatron
from megatron.core.enums import ModelType
from megatron.core.tensor_parallel import random
from megatron.training import argument_utils, arguments, global_vars, initialize, training

ARGUMENTS = """--num-layers 1 --hidden-size 32 --num-attention-heads 2 --seq-length 16
    --max-position-embeddings 16 --micro-batch-size 2 --lr 1e-3 --bf16 --use-distributed-optimizer
    --tokenizer-type NullTokenizer --vocab-size 64 --num-workers 0 --eval-iters 0
    --eval-interval 1000 --transformer-impl local --use-cpu-initialization --no-persist-layer-norm
    --no-masked-softmax-fusion --no-gradient-accumulation-fusion --no-bias-gelu-fusion
    --no-bias-dropout-fusion --distributed-backend gloo"""
models = set()


def pose_as_gpu():
    with_megatron.pose_as_gpu()
    cuda = torch.cuda
    cuda.device_count = lambda: 1
    cuda.get_device_properties = lambda *_: SimpleNamespace(major=9)
    cuda.Stream = cuda.current_stream = lambda *_, **__: Mock()
    cuda.stream = lambda _: contextlib.nullcontext()
    cuda.get_rng_state = cuda.random.get_rng_state = lambda **_: torch.zeros(8, dtype=torch.uint8)
    cuda.set_rng_state = random._set_cuda_rng_state = shims.do_nothing
    cuda.memory_stats = lambda *_, **__: {}
    cuda.memory.memory_stats = cuda.memory_stats
    initialize._compile_dependencies = shims.do_nothing
    training.set_jit_fusion_options = training.warmup_training_kernels = shims.do_nothing
    shims.force(training, "initialize_megatron", allow_no_cuda=True)


def datasets(sizes):
    return torch.randint(64, (sizes[0], 17), generator=torch.Generator().manual_seed(0)), None, None


def forward_step(batches, model):
    models.add(model)
    time.sleep(0.3 * os.path.exists("slow"))
    losses, _ = with_megatron.forward(batches, model)
    return losses, lambda losses: (losses.mean(), {"lm loss": losses.mean().detach().view(1)})


pose_as_gpu()
shims.kill_at_step(13)
sys.argv += ARGUMENTS.split()
config = argument_utils.pretrain_cfg_container_from_args(arguments.parse_and_validate_args())
global_vars.set_run_config(config)
training.pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step)
(model,) = models
digest = hashlib.sha256(str([each.tolist() for each in model.parameters()]).encode())
os.write(1, f"weights {torch.distributed.get_rank()} {digest.hexdigest()}\n".encode())
torch.distributed.barrier()
torch.distributed.destroy_process_group()
