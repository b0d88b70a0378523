"""Counts the peak of tensors on one rank of eager FSDP2, without a GPU.

The real `fully_shard` runs on fake tensors and a fake process group, with bf16 weights, fp32
reductions and full activation checkpointing. AdamW counts as fused, so it adds only its moments.
Tensor and sequence parallelism are imitated by local shapes.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import collections
import dataclasses
import functools
import traceback
import weakref
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn import functional
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

aten = torch.ops.aten
LOSS_CHUNKS = 8


@dataclasses.dataclass(frozen=True)
class Job:
    hidden: int
    layers: int
    heads: int
    kv_heads: int
    feed_forward: int
    vocabulary: int = 128256
    shards: int = 8
    replicas: int = 1
    tensor_parallel: int = 1
    sequences: int = 1
    length: int = 8192


class Ledger(TorchDispatchMode):
    """Adds up the living storages, and keeps the peak of each microbatch and phase."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: dict[int, int] = {}
        self.total = 0
        self.microbatch = 0
        self.phase = ""
        self.peaks: dict[tuple[int, str], int] = collections.Counter()

    def note(self, storage: torch.UntypedStorage) -> None:
        key = id(storage)
        if key not in self.sizes:
            weakref.finalize(storage, self._free, key)
        self.total += storage.nbytes() - self.sizes.get(key, 0)
        self.sizes[key] = storage.nbytes()

    def _free(self, key: int) -> None:
        self.total -= self.sizes.pop(key)

    def begin_at_gradient_of(self, tensor: Tensor, phase: str) -> None:
        tensor.register_hook(lambda _: setattr(self, "phase", phase))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(each not in (FakeTensor, Tensor) for each in types):
            return NotImplemented
        result = func(*args, **(kwargs or {}))
        # DTensor tries operators on tensors of the global size, which no GPU would allocate.
        callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(None))
        if func.namespace == "prim" or any("_propagate_tensor_meta" in each for each in callers):
            return result
        for each in tree_leaves(result):
            if isinstance(each, Tensor) and not each.is_meta:
                self.note(each.untyped_storage())
        workspace = 0
        if func is aten._scaled_dot_product_flash_attention_for_cpu_backward.default:
            workspace = 8 * args[0].numel()  # On a GPU: dQ in fp32, and dK and dV for each head.
        key = self.microbatch, self.phase
        self.peaks[key] = max(self.peaks[key], self.total + workspace)
        return result


class FusedNorm(torch.autograd.Function):
    """Keeps what CUDA's RMSNorm keeps. The CPU's would keep copies in fp32."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(x, weight)
        return torch.empty_like(x)

    @staticmethod
    def backward(context: Any, *_: Any) -> Any:
        return tuple(map(torch.empty_like, context.saved_tensors))


class Resize(torch.autograd.Function):
    """An all-gather or a reduce-scatter along the sequence."""

    @staticmethod
    def forward(context: Any, x: Tensor, length: int) -> Tensor:
        context.shape = x.shape
        return x.new_empty(len(x), length, x.shape[2])

    @staticmethod
    def backward(context: Any, *gradients: Any) -> Any:
        return gradients[0].new_empty(context.shape), None


def resized(x: Tensor, length: int) -> Any:
    return x if x.shape[1] == length else Resize.apply(x, length)


class Norm(nn.Module):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.length = job.length
        self.weight = nn.Parameter(torch.empty(job.hidden))

    def forward(self, x: Tensor) -> Any:
        return resized(FusedNorm.apply(x, self.weight), self.length)


class Block(nn.Module):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.head_size = job.hidden // job.heads
        queries = job.hidden // job.tensor_parallel
        keys = self.head_size * job.kv_heads // job.tensor_parallel
        inner = job.feed_forward // job.tensor_parallel
        linear = functools.partial(nn.Linear, bias=False)
        self.norms = nn.ModuleList([Norm(job), Norm(job)])
        self.qkv = nn.ModuleList(linear(job.hidden, width) for width in (queries, keys, keys))
        self.out = linear(queries, job.hidden)
        self.gate = linear(job.hidden, inner)
        self.up = linear(job.hidden, inner)
        self.down = linear(inner, job.hidden)

    def attend(self, x: Tensor) -> Any:
        q, k, v = (each(x).unflatten(2, (-1, self.head_size)).transpose(1, 2) for each in self.qkv)
        q, k = ((each.float() * 2).to(x.dtype) for each in (q, k))  # RoPE's temporaries
        mixed = aten._scaled_dot_product_flash_attention_for_cpu(q, k, v, is_causal=True)[0]
        return self.out(mixed.transpose(1, 2).flatten(2))

    def feed(self, x: Tensor) -> Any:
        return self.down(functional.silu(self.gate(x)) * self.up(x))

    def compute(self, x: Tensor) -> Tensor:
        for norm, part in zip(self.norms, (self.attend, self.feed)):
            x = x + resized(part(norm(x)), x.shape[1])
        return x

    def forward(self, x: Tensor) -> Any:
        return checkpoint(self.compute, x, use_reentrant=False, preserve_rng_state=False)


class Llama(nn.Module):
    def __init__(self, job: Job, ledger: Ledger, chunks_loss: bool) -> None:
        super().__init__()
        self.job = job
        self.ledger = ledger
        self.chunks_loss = chunks_loss
        self.embedding = nn.Embedding(job.vocabulary // job.tensor_parallel, job.hidden)
        self.layers = nn.ModuleList(Block(job) for _ in range(job.layers))
        self.norm = Norm(job)
        self.head: Any = nn.Linear(job.hidden, job.vocabulary // job.tensor_parallel, bias=False)

    def forward(self, tokens: Tensor) -> Any:
        self.ledger.phase = "loss"
        x = resized(self.embedding(tokens), self.job.length // self.job.tensor_parallel)
        self.ledger.begin_at_gradient_of(x, "embedding")
        for index, layer in enumerate(self.layers):
            x = layer(x)
            from_nearer_end = index if index < 2 else index - len(self.layers)
            self.ledger.begin_at_gradient_of(x, f"block {from_nearer_end}")
        return self.norm(x) if self.chunks_loss else self.head(self.norm(x))

    def train_on(self, tokens: Tensor) -> None:
        def loss(logits: Tensor, targets: Tensor) -> Any:
            return functional.cross_entropy(logits.flatten(0, -2).float(), targets.flatten())

        if not self.chunks_loss:
            loss(self(tokens), tokens).backward()
            return
        # The head stays gathered, and its gradient is reduced after the last chunk.
        hidden = self(tokens)
        parts = [each.requires_grad_() for each in hidden.detach().flatten(0, 1).chunk(LOSS_CHUNKS)]
        for part, targets in zip(parts, tokens.flatten().chunk(LOSS_CHUNKS)):
            self.head.set_reshard_after_backward(part is parts[-1])
            self.head.set_requires_gradient_sync(part is parts[-1])
            loss(self.head(part), targets).backward()
        gradient = torch.cat([each.grad for each in parts]).view_as(hidden)
        del parts, part
        hidden.backward(gradient)


@functools.cache
def peaks_by_phase(job: Job, chunks_loss: bool) -> dict[tuple[int, str], int]:
    """Of two microbatches. Later ones are like the second."""
    ledger = Ledger()
    plain_resize = torch.UntypedStorage.resize_

    def resize(storage: torch.UntypedStorage, size: int) -> None:
        plain_resize(storage, size)
        ledger.note(storage)

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=job.shards)
    mesh = init_device_mesh("cpu", (job.shards,))
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    with FakeTensorMode(allow_non_fake_inputs=True):
        model: Any = Llama(job, ledger, chunks_loss)
        fully_shard(model.head, mesh=mesh, mp_policy=policy, reshard_after_forward=False)
        for module in (*model.layers, model.embedding, model):
            fully_shard(module, mesh=mesh, mp_policy=policy)
        for parameter in model.parameters():
            ledger.note(parameter.to_local().untyped_storage())
        ledger.total = 12 * sum(each.to_local().numel() for each in model.parameters())
        with ledger, mock.patch.object(torch.UntypedStorage, "resize_", resize):
            for microbatch in range(2):
                ledger.microbatch = microbatch
                model.train_on(torch.zeros(job.sequences, job.length, dtype=torch.long))
    dist.destroy_process_group()
    return ledger.peaks


def peak_bytes(job: Job, accumulation: int, chunks_loss: bool) -> int:
    """Each phase's peak is linear in the number of layers."""
    four, five = (peaks_by_phase(dataclasses.replace(job, layers=n), chunks_loss) for n in (4, 5))
    return max(
        peak + (job.layers - 4) * (five[microbatch, phase] - peak)
        for (microbatch, phase), peak in four.items()
        if microbatch < accumulation
    )
