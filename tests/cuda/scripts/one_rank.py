"""one_rank.py teson|torch RANKS SCRIPT...: rank 0 of a distributed Trainer, on hollow memory.

Its peers are imagined to do what it does. Tesón's native side is left out, and with it the NCCL
calls, the sums' kernels and all buffers but one gradient. FSDP2 and DDP have a fake process group.
Among the script's arguments, context=N and budget=BYTES stand for Tesón's options. With
`head`, this rank owns the LM head instead of the embedding.
"""

import json
import os
import pathlib
import runpy
import sys

import torch

side, ranks, sys.argv = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
given = dict(each.split("=") for each in sys.argv if "=" in each)
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
sys.path.append(str(pathlib.Path(__file__).parents[2] / "launch/scripts"))


def imagine_group(degree):
    from teson.launch.splitting import check, group

    class Group(group.SplitGroup):
        def teson_script_exchange_activations(self, *_):
            pass

        teson_script_wait_for_activations = expect_equal = teson_script_exchange_activations

    group.current = Group(None, 0, degree, cuts_layers=False)
    group.current._native = group.current
    check.obstacle_of = lambda *_: ""  # Hollow weights have no values to compare.


def as_teson():
    import stand_ins
    from restarts import FileProcess

    from teson.launch import current
    from teson.launch.integrations.gpu.libraries import adapt_gpu_libraries
    from teson.launch.integrations.imports import adapt_libraries
    from teson.launch.runtime import process
    from teson.launch.step import gpu_memory, rounds, sharding
    from teson.launch.step.window_budget import WindowBudget

    class Group(sharding.ShardGroup):
        def _exchange_requests(self, request, schedule):
            self.wanted = {
                self._name(part._replace(slice=index)): owner
                for part in request.parts
                for index, owner in enumerate(self.storages[part.number].owners)
                # Only the first owner gathers a sliced gradient for its norm.
                if self.in_wave or len(self.storages[part.number].owners) == 1
            }
            stand_ins.tally()["negotiations"] += 1
            return super()._exchange_requests(request, schedule)

        def teson_script_all_gather(self, own):
            wanted, *rest = json.loads(own)
            wants = ([k for k, by in self.wanted.items() if by != peer] for peer in range(1, ranks))
            rest = json.dumps(rest)[1:]  # once, since encoding their notes is the peers' work
            return f"[{','.join(f'[{json.dumps(each)},{rest}' for each in (wanted, *wants))}]"

        def teson_script_transfer(self, transfers, _):
            for each in transfers:
                if each.kind == 2:
                    stand_ins.tally()["gathered_bytes"] += 4 * each.elements
                elif each.kind == 3:
                    stand_ins.tally()["reduced_elements"] += each.elements
                elif each.peer >= 8:
                    stand_ins.tally()["other_bytes_between_nodes"] += 4 * each.elements

        def teson_script_wait_for_transfers(self, only_device_waits):
            stand_ins.counts()[1] += not only_device_waits

    class Workers(rounds.Workers):
        may_restart = True

        def plan_memory(self, tensors, *_):
            windows.before_step(tensors)

        def load(self, round_):
            self.sharding.barrier()
            values = [round_.compute(rounds.Item(0))] * len(round_.items)
            self.sharding.barrier()
            return values

        def run(self, round_):
            self.sharding.barrier()
            round_.item_digests()
            lane = rounds.LaneBuffer(lambda: gpu_memory.allocate(round_.elements, self.device))
            item = rounds.Item(0, lane, True, None, ranks)
            values = [round_.compute(item)] * len(round_.items)
            if round_.take_gradient:
                round_.take_gradient(lane.flat, values)
                lane.release()
                self.step += 1
            self.sharding.barrier()
            return values

    def place_backwards(self, parameters, *others, place=sharding.ParameterSharding.place):
        place(self, dict(reversed(parameters.items())), *others)

    if "head" in sys.argv:
        sharding.ParameterSharding.place = place_backwards

    group, workers = Group(None, 0, ranks, lambda: None), Workers()
    group._native, workers.shards, workers.lanes = group, ranks, ranks
    workers.sharding = sharding.ParameterSharding(group, None, 1)
    windows = WindowBudget(workers, workers.sharding, float(given.get("budget", 0)) or None)
    workers.split_degree = int(given.get("context", 1))
    workers.lanes //= workers.split_degree
    if workers.split_degree > 1:
        imagine_group(workers.split_degree)
    process.current, current.make_workers = FileProcess(), lambda _: workers
    process.current.shards = process.current.settings["cluster.shards"] = ranks
    adapt_gpu_libraries()
    adapt_libraries(0, is_sharded=True)


def as_torch():
    import stand_ins
    from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
    from torch.testing._internal.distributed.fake_pg import FakeStore

    gather, reduce = torch.distributed.all_gather_single, torch.distributed.reduce_scatter_single

    def all_gather(output, *others, **keywords):
        stand_ins.tally()["gathered_bytes"] += output.nbytes
        return gather(output, *others, **keywords)

    def reduce_scatter(output, *others, **keywords):
        stand_ins.tally()["reduced_elements"] += ranks * output.numel()
        return reduce(output, *others, **keywords)

    ddp = torch.nn.parallel.DistributedDataParallel
    initialize = ddp.__init__

    def without_all_reduce(self, *arguments, **keywords):  # The fake one returns no tensor.
        initialize(self, *arguments, **keywords)
        self.register_comm_hook(None, noop_hook)

    ddp.__init__ = without_all_reduce
    torch.distributed.all_gather_single = all_gather
    torch.distributed.reduce_scatter_single = reduce_scatter
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(ranks))
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=ranks)
    torch.backends.cuda.enable_cudnn_sdp(False)  # The mock has no cuDNN.


{"teson": as_teson, "torch": as_torch}[side]()
runpy.run_path(sys.argv[0], run_name="__main__")
