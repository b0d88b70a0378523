"""A rank of the peer of bench_parallel.py: transformers' Llama, split in two with one thread each.

    parallel.py WAY CONFIG MICROBATCHES LENGTH

It needs RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. WAY is a key of WAYS, and CONFIG holds the
arguments of LlamaConfig as JSON. Each line of input is answered with the seconds of one step and
the peak RSS of the steps so far. Building the model is not held against it.
"""

# torch.distributed and transformers are only partly annotated.
# mypy: allow-untyped-calls

from __future__ import annotations

import ctypes
import json
import pathlib
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers

# The parameters, what adds the gradient of tokens [microbatches, length + 1], and its norm.
Way = tuple[list[Any], Callable[[torch.Tensor], None], Callable[[], torch.Tensor]]


class Stage(torch.nn.Module):
    """Some blocks of a Llama, with its embedding or its head if it has the first or last."""

    def __init__(self, model: Any, blocks: range, length: int) -> None:
        super().__init__()
        body = model.model
        is_last = blocks.stop == len(body.layers)
        self.embed = body.embed_tokens if blocks.start == 0 else torch.nn.Identity()
        self.layers = body.layers[blocks.start : blocks.stop]
        self.norm = body.norm if is_last else torch.nn.Identity()
        self.head = model.lm_head if is_last else torch.nn.Identity()
        self.rotation = body.rotary_emb(torch.zeros(1), torch.arange(length)[None])

    def forward(self, x: torch.Tensor) -> Any:
        x = self.embed(x)
        for layer in self.layers:
            x = layer(x, position_embeddings=self.rotation)
        return self.head(self.norm(x))


def token_loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def tensor(model: Any, _: int, length: int) -> Way:
    """DTensor with sequence and loss parallelism, as torchtitan applies them."""
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor import parallel as tp

    whole = Stage(model, range(len(model.model.layers)), length)
    mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
    plan = {
        "embed": tp.RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(1)),
        "layers.*.input_layernorm": tp.SequenceParallel(),
        "layers.*.self_attn": tp.PrepareModuleInput(
            input_kwarg_layouts={"hidden_states": Shard(1)},
            desired_input_kwarg_layouts={"hidden_states": Replicate()},
        ),
        "layers.*.self_attn.[qkv]_proj": tp.ColwiseParallel(),
        "layers.*.self_attn.o_proj": tp.RowwiseParallel(output_layouts=Shard(1)),
        "layers.*.post_attention_layernorm": tp.SequenceParallel(),
        "layers.*.mlp": tp.PrepareModuleInput(
            input_layouts=(Shard(1),), desired_input_layouts=(Replicate(),)
        ),
        "layers.*.mlp.gate_proj": tp.ColwiseParallel(),
        "layers.*.mlp.up_proj": tp.ColwiseParallel(),
        "layers.*.mlp.down_proj": tp.RowwiseParallel(output_layouts=Shard(1)),
        "norm": tp.SequenceParallel(),
        "head": tp.ColwiseParallel(input_layouts=Shard(1), use_local_output=False),
    }
    tp.parallelize_module(whole, mesh, plan)
    parameters = list(whole.parameters())

    def accumulate(tokens: torch.Tensor) -> None:
        for row in tokens.split(1):
            with tp.loss_parallel():
                (token_loss(whole(row[:, :-1]), row[:, 1:]) / len(tokens)).backward()

    def norm() -> torch.Tensor:
        total: Any = torch.nn.utils.get_total_norm([each.grad for each in parameters])  # type: ignore[misc]
        return torch.as_tensor(total.full_tensor())

    return parameters, accumulate, norm


def pipeline(model: Any, microbatches: int, length: int) -> Way:
    """torch.distributed.pipelining's 1F1B, cut where Tesón cuts: the head counts as a block."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    rank, layers = dist.get_rank(), len(model.model.layers)
    cut = (layers + 1) // 2
    own = Stage(model, range(cut, layers) if rank else range(cut), length)
    stage = PipelineStage(own, rank, 2, torch.device("cpu"))
    schedule = Schedule1F1B(stage, microbatches, loss_fn=token_loss)
    parameters = list(own.parameters())

    def accumulate(tokens: torch.Tensor) -> None:
        if rank == 0:
            schedule.step(tokens[:, :-1])
        else:
            schedule.step(target=tokens[:, 1:], return_outputs=False)

    def norm() -> torch.Tensor:
        gradients = [each.grad for each in parameters if each.grad is not None]
        squared = torch.nn.utils.get_total_norm(gradients).square()
        dist.all_reduce(squared)
        return squared.sqrt()

    return parameters, accumulate, norm


WAYS = {"tensor": tensor, "pipeline": pipeline}


def peak_memory() -> int:
    lines = pathlib.Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def main() -> None:
    config = transformers.LlamaConfig(**json.loads(sys.argv[2]))
    microbatches, length = map(int, sys.argv[3:])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    torch.manual_seed(7)
    parameters, accumulate, norm = WAYS[sys.argv[1]](
        transformers.AutoModelForCausalLM.from_config(config), microbatches, length
    )
    adam = torch.optim.AdamW(parameters, lr=1e-4, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    ctypes.CDLL(None).malloc_trim(0)
    pathlib.Path("/proc/self/clear_refs").write_text("5")
    for _ in sys.stdin:
        began = time.monotonic()
        accumulate(torch.randint(config.vocab_size, (microbatches, length + 1)))
        torch.nn.utils.clip_grads_with_norm_(parameters, 1.0, norm())
        adam.step()
        adam.zero_grad()
        print(time.monotonic() - began, peak_memory(), flush=True)


if __name__ == "__main__":
    main()
