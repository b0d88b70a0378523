"""one_rank.py teson|fsdp2 RANKS SCRIPT...: rank 0 of a sharded Trainer, on hollow memory.

Its peers are imagined to do what it does. Tesón's native side is left out, and with it the NCCL
calls, the sums' kernels and all buffers but one gradient. FSDP2 has a fake process group.
"""

import json
import os
import pathlib
import runpy
import sys

import torch

side, ranks, sys.argv = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
sys.path.append(str(pathlib.Path(__file__).parents[2] / "launch/scripts"))


def as_teson():
    import stand_ins
    from restarts import FileProcess

    from teson.launch import current
    from teson.launch.integrations.gpu_libraries import adapt_gpu_libraries
    from teson.launch.integrations.imports import adapt_libraries
    from teson.launch.runtime import process
    from teson.launch.step import rounds, sharding

    class Group(sharding.ShardGroup):
        def _meet(self, request, schedule):
            self.wanted = {
                self._name(part._replace(slice=index)): owner
                for part in request.parts
                for index, owner in enumerate(self.storages[part.number].owners)
            }
            stand_ins.negotiations += 1
            return super()._meet(request, schedule)

        def teson_script_meet(self, own):
            _, *rest = json.loads(own)
            wants = ([k for k, by in self.wanted.items() if by != peer] for peer in range(ranks))
            return json.dumps([[each, *rest] for each in wants])

        def teson_script_transfer(self, *_):
            pass

        def teson_script_wait_for_transfers(self, only_device_waits):
            stand_ins.counts()[1] += not only_device_waits

    class Workers(rounds.Workers):
        may_restart, flat = True, None

        def run(self, round_):
            self.sharding.barrier()
            if round_.take_gradient and self.flat is None:
                self.flat = torch.empty(round_.elements, device=self.device)
            item = rounds.Item(0, self.flat, True, None, ranks)
            values = [round_.compute(item)] * len(round_.items)
            if round_.take_gradient:
                round_.take_gradient(self.flat, values)
                self.step += 1
            self.sharding.barrier()
            return values

    group, workers = Group(None, 0, ranks, lambda: None), Workers()
    group._native, workers.shards, workers.lanes = group, ranks, ranks
    workers.sharding = sharding.ParameterSharding(group, None, 1)
    process.current, current.Quorum = FileProcess(), lambda _: workers
    process.current.settings["cluster.shards"] = ranks
    adapt_gpu_libraries()
    adapt_libraries(0, is_sharded=True)


def as_fsdp2():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(ranks))
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=ranks)
    torch.backends.cuda.enable_cudnn_sdp(False)  # The mock has no cuDNN.


{"teson": as_teson, "fsdp2": as_fsdp2}[side]()
runpy.run_path(sys.argv[0], run_name="__main__")
