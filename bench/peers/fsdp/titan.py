"""torchtitan's two compiled ways to share weights, on processors. It is made for GPUs; what it then takes for granted is mended here."""

import functools
import logging
import sys
from unittest import mock

import torch
import torch.utils._runtime_estimation

# What its schedulers ask a GPU for: GB and billions of operations a second. Near enough to a core.
torch.utils._runtime_estimation.get_gpu_dram_gbps = lambda: 20
torch.utils._runtime_estimation.get_device_tflops = lambda dtype: 0.07
# Imported along with what is used here, and itself in need of a GPU's compiler.
for part in ("", ".api", ".kernels"):
    sys.modules["torchtitan.distributed.minimal_async_ep" + part] = mock.MagicMock(__path__=[])
logging.disable(logging.INFO)


def shard(model, mesh):
    from torchtitan.experiments.graph_trainer.simple_fsdp import data_parallel

    return data_parallel(model, mesh, "fully_shard")


def compile_in_buckets(model, buckets):
    from torch._inductor.fx_passes.overlap_manual_scheduling import manual_overlap_bucketing

    settings = torch._inductor.config
    settings.reorder_for_peak_memory = settings.allow_buffer_reuse = settings.reorder_for_compute_comm_overlap = False
    settings.post_grad_custom_post_pass = lambda graph: manual_overlap_bucketing(
        graph.owning_module, module_bucket_plans=buckets, insert_overlap_deps=True
    )
    model.compile(fullgraph=True)


class TracedStep:
    """Forward and backward pass as one graph, with torchtitan's own list of passes. Gives what has a `backward`, as a loss does."""

    def __init__(self, model, loss, buckets, ranks):
        self.loss = loss
        self.model, self.buckets, self.ranks, self.traced = model, buckets, ranks, None

    def trace(self, *batch):
        from torchtitan.experiments.graph_trainer import common_utils, fsdp_passes, memory_policy
        from torchtitan.experiments.graph_trainer.make_fx_tracer import minimal_fx_tracer
        from torchtitan.experiments.graph_trainer.remove_noop_passes import canonicalize_graph_pass, eliminate_dead_code_pass
        from torchtitan.experiments.graph_trainer.selective_activation_remat import selective_activation_remat_pass

        def forward_backward(tokens):
            loss = self.loss(tokens) / self.ranks
            return [loss, *torch.autograd.grad(loss, list(self.model.parameters()))]

        common_utils.annotate_module_fqns(self.model)
        traced = minimal_fx_tracer(forward_backward, module=self.model)(*batch)
        # The processors' attention is missing in its list of what is kept instead of computed again.
        kept = memory_policy._get_default_save_ops() | {torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default}
        policy = memory_policy._make_default_memory_policy(kept)
        for change in (
            eliminate_dead_code_pass,
            canonicalize_graph_pass,
            fsdp_passes.deduplicate_fsdp_unshard_chains_pass,
            lambda graph, _: memory_policy.tag_sac_policy(graph, policy_fn=policy),
            selective_activation_remat_pass,
            functools.partial(
                fsdp_passes.joint_transformer_block_bucketing_reordering_pass,
                module_bucket_plans=self.buckets,
                fsdp_param_module_order=fsdp_passes.get_fsdp_param_module_order(traced.state_fqns),
            ),
        ):
            traced.gm = change(traced.gm, traced.example_inputs)
        return traced

    def __call__(self, *batch):
        from torchtitan.experiments.graph_trainer.make_fx_tracer import run_traced

        self.traced = self.traced or self.trace(*batch)
        _, *self.gradients = run_traced(self.traced, module=self.model)(*batch)
        return self

    def backward(self):
        for parameter, gradient in zip(self.model.parameters(), self.gradients):
            parameter.grad = gradient
        self.gradients = []
