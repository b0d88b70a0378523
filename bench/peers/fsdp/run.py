"""A rank that trains the model of bench_fsdp.py or bench_ddp.py in PyTorch, with one thread.

    run.py WAY SIZE SEQUENCES LENGTH WARM_STEPS STEPS

It needs the Python that `bench/peers/setup fsdp` prints, and RANK, WORLD_SIZE, MASTER_ADDR,
MASTER_PORT and GLOO_SOCKET_IFNAME. WAY is a key of WAYS, and SIZE a function of llama.py.

Rank 0 prints a line of JSON with the maximum over ranks of: the Unix time at which the first step
ended, the median seconds of the steps after the warm-up, and the peak RSS during those steps.
"""

import json
import os
import pathlib
import statistics
import sys
import time

import llama
import torch
import torch.distributed as dist

RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def blocks_as_buckets(model):
    blocks = (f"model.layers.{i}" for i in range(len(model.model.layers)))
    return ["model.embed_tokens", *blocks, ["model.norm", "lm_head"]]


def loss_of(model):
    return lambda tokens: model(input_ids=tokens, labels=tokens).loss


def ddp(model, _, **options):
    options |= {"gradient_as_bucket_view": True, "forward_sync_buffers": False}
    return model, loss_of(torch.nn.parallel.DistributedDataParallel(model, **options))


def ddp_small_buckets(model, mesh):
    """A slow link idles less between buckets of 4 MiB than between the default ones of 25."""
    return ddp(model, mesh, bucket_cap_mb=4)


def fsdp2(model, mesh):
    """Shards each block, and prefetches one ahead."""
    from torch.distributed.fsdp import fully_shard

    blocks = list(model.model.layers)
    for block in blocks:
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    model._set_unshard_async_op(True)
    for block, after in zip(blocks, blocks[1:]):
        block.set_modules_to_forward_prefetch([after])
        after.set_modules_to_backward_prefetch([block])
    return model, loss_of(model)


def fsdp2_compiled(model, mesh):
    """Compiles each block before sharding it, as torchtitan does."""
    for block in model.model.layers:
        block.compile()
    return fsdp2(model, mesh)


def simple_fsdp(model, mesh):
    """Compiles the whole model, with a bucket per block."""
    import titan

    model = titan.shard(model, mesh)
    if model.config.tie_word_embeddings:  # Sharding has given each module its own.
        model.lm_head._parameters["weight"] = model.model.embed_tokens._parameters["weight"]
    titan.compile_in_buckets(model, blocks_as_buckets(model))
    # It sums gradients, where the others take their mean.
    return model, lambda tokens: loss_of(model)(tokens) / RANKS


def transformers_experts(model, _):
    """Its all-to-all for the experts, and FSDP2 for the rest. Only from_pretrained applies these."""
    from transformers.distributed import DistributedConfig

    folder = os.environ["TORCHINDUCTOR_CACHE_DIR"]
    model.save_pretrained(folder)
    dist.barrier()
    layout = DistributedConfig(fsdp_size=RANKS, ep_size=RANKS, ep_implementation="all_to_all")
    model = type(model).from_pretrained(folder, distributed_config=layout).train()
    return model, loss_of(model)


FSDP = (fsdp2, fsdp2_compiled, simple_fsdp)
WAYS = {way.__name__: way for way in (ddp, ddp_small_buckets, *FSDP, transformers_experts)}


def peak_memory():
    lines = pathlib.Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def main():
    way, size = sys.argv[1:3]
    sequences, length, warm_steps, steps = map(int, sys.argv[3:])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    torch.manual_seed(7)
    mesh = dist.device_mesh.init_device_mesh("cpu", (RANKS,))
    model, loss = WAYS[way](getattr(llama, size)(), mesh)
    adam = torch.optim.AdamW(
        model.parameters(), lr=3e-4, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1, fused=True
    )

    def step():
        began = time.monotonic()
        loss(torch.randint(model.config.vocab_size, (sequences, length))).backward()
        adam.step()
        adam.zero_grad()
        return time.monotonic() - began

    step()
    first_step_at = time.time()
    for _ in range(warm_steps - 1):
        step()
    # Building and compiling the model take more memory, which is not held against a peer.
    pathlib.Path("/proc/self/clear_refs").write_text("5")
    dist.barrier()
    seconds = statistics.median([step() for _ in range(steps)])
    own = {"first_step_at": first_step_at, "seconds": seconds, "peak_bytes": peak_memory()}
    found = [None] * RANKS
    dist.all_gather_object(found, own)
    if RANK == 0:
        print(json.dumps({key: max(each[key] for each in found) for key in own}), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
