"""torchtitan's SimpleFSDP, on processors. It is made for GPUs; what it then takes for granted is mended here."""

import logging

import torch
import torch.utils._runtime_estimation

# What its schedulers ask a GPU for: GB and billions of operations a second. Near enough to a core.
torch.utils._runtime_estimation.get_gpu_dram_gbps = lambda: 20
torch.utils._runtime_estimation.get_device_tflops = lambda dtype: 0.07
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
