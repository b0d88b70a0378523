"""A bf16 GPT on Megatron Core's schedule, distributed optimizer and distributed checkpoints.

It takes 25 steps and saves after every tenth. Like Megatron-LM, it resumes from a tracker file.
"""

import sys
import typing
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import shims
import torch
import torch.distributed as dist

TRACKER = Path("out/latest_checkpointed_iteration.txt")
METADATA = {"distrib_optim_sharding_type": "dp_reshardable", "checkpoint_version": 3.1}


class FusedAdam(torch.optim.Optimizer):
    """Stands for Apex's, which counts steps by group. With torch's, Megatron cannot resume."""

    def __init__(self, params, **defaults):
        super().__init__(params, defaults)

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["step"] = step = group.get("step", 0) + 1
            beta1, beta2 = group["betas"]
            for weight in group["params"]:
                mean = self.state[weight].setdefault("exp_avg", torch.zeros_like(weight))
                square = self.state[weight].setdefault("exp_avg_sq", torch.zeros_like(weight))
                mean.lerp_(weight.grad, 1 - beta1)
                square.lerp_(weight.grad.square(), 1 - beta2)
                scale = (square / (1 - beta2**step)).sqrt() + group["eps"]
                weight.mul_(1 - group["lr"] * group["weight_decay"])
                weight.addcdiv_(mean, scale, value=-group["lr"] / (1 - beta1**step))


def pose_as_gpu():
    from megatron.core import process_groups_config
    from megatron.core.tensor_parallel import random

    real_type = torch.Tensor.type

    def cuda_type(tensor, *args, **keywords):
        result = real_type(tensor, *args, **keywords)
        return result.replace("torch.", "torch.cuda.") if isinstance(result, str) else result

    torch.Tensor.type = cuda_type
    torch.cuda.current_device = lambda: "cpu"
    torch.cuda.current_stream = torch.cpu.current_stream
    torch.cuda.is_current_stream_capturing = lambda: False
    random.CudaRNGStatesTracker.fork = lambda *_: nullcontext()
    process_groups_config.warn_process_group_deprecation = shims.do_nothing  # It needs 3.12.
    shims.cuda_to_cpu()
    shims.create_on_cpu()


def build():
    from megatron.core import distributed, optimizer, parallel_state
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs
    from megatron.core.transformer import TransformerConfig, module

    pose_as_gpu()
    dist.init_process_group()
    parallel_state.initialize_model_parallel()
    torch.manual_seed(0)
    precision = {"bf16": True, "params_dtype": torch.bfloat16}
    config = TransformerConfig(
        num_layers=1,
        hidden_size=32,
        num_attention_heads=2,
        use_cpu_initialization=True,
        deallocate_pipeline_outputs=True,  # As in Megatron-LM, this bypasses autograd.backward.
        finalize_model_grads_func=distributed.finalize_model_grads,
        **precision,
    )
    layer = gpt_layer_specs.get_gpt_layer_local_spec()
    gpt = GPTModel(config, layer, vocab_size=64, max_sequence_length=16)
    sharding = distributed.DistributedDataParallelConfig(
        use_distributed_optimizer=True, grad_reduce_in_fp32=True
    )
    model = distributed.DistributedDataParallel(config, sharding, module.Float16Module(config, gpt))
    adam = optimizer.OptimizerConfig(lr=1e-3, use_distributed_optimizer=True, **precision)
    return model, optimizer.get_megatron_optimizer(adam, [model])


def forward(batches, model):
    tokens = next(batches)
    positions = torch.arange(16).expand(2, 16)
    future = torch.ones(1, 1, 16, 16, dtype=torch.bool).triu(1)
    losses = model(tokens[:, :-1], positions, future, labels=tokens[:, 1:])
    return losses, lambda losses: (losses.mean(), losses.mean().item())


def sharded_state(model, optimizer, is_loading=False):
    weights = model.module.sharded_state_dict()
    moments = optimizer.sharded_state_dict(weights, is_loading=is_loading, metadata=METADATA)
    return {"model": weights, "optimizer": moments}


def train(model, optimizer):
    from megatron.core import dist_checkpointing
    from megatron.core.pipeline_parallel import get_forward_backward_func

    saved = int(TRACKER.read_text()) if TRACKER.exists() else 0
    if saved:
        template = sharded_state(model, optimizer, is_loading=True)
        state = dist_checkpointing.load(template, f"out/iter_{saved:07}")
        model.module.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    for step in range(saved + 1, 26):
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        model.zero_grad_buffer()
        optimizer.zero_grad()
        losses = get_forward_backward_func()(
            forward_step_func=forward,
            data_iterator=iter(torch.randint(64, (2, 2, 17))),
            model=model,
            num_microbatches=2,
            seq_length=16,
            micro_batch_size=2,
        )
        optimizer.step()
        if dist.get_rank() == 0:
            print(f"step {step}: {losses}")
        if step % 10 == 0:
            folder = Path(f"out/iter_{step:07}")
            folder.mkdir(parents=True, exist_ok=True)
            dist_checkpointing.save(sharded_state(model, optimizer), str(folder))
            if dist.get_rank() == 0:
                TRACKER.write_text(str(step))


typing.override = lambda method: method  # Megatron Core asks for Python 3.12.
sys.modules["apex.optimizers"] = SimpleNamespace(FusedAdam=FusedAdam, FusedSGD=torch.optim.SGD)
for kernels in ("transformer.moe.ops.paged_stash", "ssm.ops.common.causal_conv1d_varlen"):
    sys.modules[f"megatron.core.{kernels}"] = Mock()  # They need Triton.
for layers in ("models.hybrid.hybrid_layer_specs", "post_training.modelopt.hybrid.model_specs"):
    sys.modules[f"megatron.core.{layers}"] = Mock()  # So does Mamba, which Megatron-LM imports.
if __name__ == "__main__":
    shims.kill_at_step(13)
    train(*build())
    dist.barrier()
    dist.destroy_process_group()
