"""`python -m teson.bench.peer FOLDER JSON`: the best plain PyTorch that we know for a workload.

It has FSDP2's bf16 copies of fp32 weights, compiled blocks, torch's own choice of attention, a
chunked loss and fused AdamW. It is not deterministic.
"""

from __future__ import annotations

import contextlib
import pathlib
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.multiprocessing.spawn import start_processes

from teson.bench.workload import StepClock, Workload, arguments, take_turn

_CHUNK_TOKENS = 4096


@torch.compile(dynamic=False)
def _loss_and_gradient(logits: Tensor, targets: Tensor, tokens: int) -> tuple[Tensor, Tensor]:
    log_sums = logits.float().logsumexp(-1, keepdim=True)
    is_target = torch.arange(logits.shape[1], device=logits.device) == targets
    gradient = ((logits.float() - log_sums).exp() - is_target.float()) / tokens
    return (log_sums - logits.gather(1, targets)).sum() / tokens, gradient.to(logits.dtype)


class _ChunkedLoss(torch.autograd.Function):
    """The head and the cross entropy. The forward pass computes the gradients too."""

    @staticmethod
    def forward(context: Any, hidden: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
        losses, gradients, of_weight = [], [], None
        for rows, wanted in zip(*(torch.split(x, _CHUNK_TOKENS) for x in (hidden, targets))):
            loss, gradient = _loss_and_gradient(rows @ weight.T, wanted, len(hidden))
            losses.append(loss)
            gradients.append(gradient @ weight)
            if of_weight is None:
                of_weight = gradient.T @ rows
            else:
                of_weight.addmm_(gradient.T, rows)
        context.save_for_backward(torch.cat(gradients), of_weight)
        return torch.stack(losses).sum()

    @staticmethod
    def backward(context: Any, _one: Tensor) -> tuple[Tensor | None, ...]:
        return *context.saved_tensors, None


class _WithLoss(torch.nn.Module):
    def __init__(self, llama: Any) -> None:
        super().__init__()
        self.llama = llama

    def forward(self, tokens: Tensor) -> Any:
        hidden = self.llama.model(input_ids=tokens[:, :-1]).last_hidden_state.flatten(0, 1)
        loss: Any = _ChunkedLoss
        return loss.apply(hidden, self.llama.lm_head.weight, tokens[:, 1:].reshape(-1, 1))


def _train(rank: int, folder: pathlib.Path, workload: Workload) -> None:
    device = "cuda" if workload.on_gpus else "cpu"
    torch.set_num_threads(workload.threads)
    if workload.on_gpus:
        torch.cuda.set_device(rank)
    backend, store = "nccl" if workload.on_gpus else "gloo", f"file://{folder}/store"
    dist.init_process_group(backend, init_method=store, rank=rank, world_size=workload.ranks)
    with torch.device(device):
        model = _WithLoss(workload.llama())
    mesh = dist.device_mesh.init_device_mesh(device, (workload.ranks,))
    dtype = torch.bfloat16 if workload.is_bf16 else torch.float32
    policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    for block in model.llama.model.layers:
        block.compile()
        fully_shard(block, mesh=mesh, mp_policy=policy, reshard_after_forward=workload.ranks > 1)
    fully_shard(model, mesh=mesh, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    sizes, clock = (workload.sequences, workload.length + 1), StepClock(folder, workload)
    for _ in range(workload.steps):
        for _ in range(workload.accumulation):
            loss = model(torch.randint(workload.shape[-1] // 8, sizes, device=device))
            loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        clock.end_step()
    dist.destroy_process_group()


def main() -> None:
    folder, workload = arguments()
    with torch.device("meta"):  # The imports need no turn.
        workload.llama()
    with contextlib.closing(take_turn(folder)):
        if workload.ranks == 1:
            _train(0, folder, workload)
        else:
            start_processes(_train, (folder, workload), workload.ranks)  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main()
