"""libraries.py NAME FOLDER [CHECKPOINT] trains with a library, and saves after every fifth step."""

import os
import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from faults import print_weights, strike
from torch import nn

name, out, *checkpoint = sys.argv[1:]
STEPS = int(os.environ.get("STEPS", 20))
torch.manual_seed(0)
DATA = torch.randn(40, 16)


class Net(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.Dropout(dropout), nn.Linear(64, 16))

    def forward(self, x):
        return {"loss": (self.layers(x) - x.sin()).square().mean()}


def fsdp():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    net, saving, group = fully_shard(Net()), None, dist.new_group()
    optimizer = torch.optim.AdamW(net.parameters())
    state = {"step": 0}
    if checkpoint:
        state["net"], state["optimizer"] = get_state_dict(net, optimizer)
        dcp.load(state, checkpoint_id=checkpoint[0])
        set_state_dict(
            net, optimizer, model_state_dict=state["net"], optim_state_dict=state["optimizer"]
        )
    for step in range(state["step"] + 1, STEPS + 1):
        if saving and step % 5 == 3:
            saving.result()
        strike(step)
        net(DATA * step + dist.get_rank())["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 5 == 0:
            state = dict(zip(("net", "optimizer"), get_state_dict(net, optimizer)), step=step)
            saving = dcp.async_save(state, checkpoint_id=f"{out}/step_{step}", process_group=group)
    saving.result()
    return net


def accelerate():
    from accelerate import Accelerator

    accelerator, net, first = Accelerator(cpu=True), Net(0.1), 0
    net, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    if checkpoint:
        accelerator.load_state(checkpoint[0], map_location="cpu")
        first = int(checkpoint[0].rpartition("_")[2])
    for step in range(first + 1, STEPS + 1):
        accelerator.backward(net(DATA * step + dist.get_rank())["loss"])
        optimizer.step()
        optimizer.zero_grad()
        strike(step)  # At a save, the checkpoint lacks this rank's random state.
        if step % 5 == 0:
            accelerator.save_state(f"{out}/step_{step}")
    return net


def trainer(**more):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Faults(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            strike(state.global_step + 1)

    arguments = TrainingArguments(
        out,
        max_steps=STEPS,
        save_steps=int(os.environ.get("EVERY", 5)),
        save_total_limit=1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        use_cpu="deepspeed" not in more,
        **more,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    net = Net(0.1)
    Trainer(net, arguments, train_dataset=[{"x": x} for x in DATA], callbacks=[Faults]).train()
    return net


def trainer_fsdp():
    """Accelerate shards only on accelerators, so the CPU poses as one."""
    from accelerate import DistributedType
    from accelerate.state import AcceleratorState

    plain = AcceleratorState.__init__

    def init(self, *args, fsdp_plugin=None, **keywords):
        plain(self, *args, **keywords)
        if fsdp_plugin:
            self.distributed_type = DistributedType.FSDP
            self.fsdp_plugin = fsdp_plugin

    AcceleratorState.__init__ = init
    settings = {"version": 2, "state_dict_type": "SHARDED_STATE_DICT", "min_num_params": 1}
    return trainer(fsdp=True, fsdp_config=settings)


def deepspeed():
    import deepspeed.comm.torch  # noqa: F401
    from accelerate import DistributedType, PartialState

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # It compiles for minutes.
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    auto = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    zero = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    zero["stage"] = int(os.environ["ZERO_STAGE"])
    return trainer(deepspeed=dict.fromkeys(auto, "auto") | {"zero_optimization": zero})


def torchtitan():
    """Its debug model, made smaller, on a CPU that poses as an accelerator."""
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives as collectives

    torch._utils._get_available_device_type = torch.cpu.get_device_name = lambda *_: "cpu"
    torch.cpu.get_device_properties = lambda *_: SimpleNamespace(total_memory=1 << 34)
    for function in ("memory_stats", "reset_peak_memory_stats", "empty_cache"):
        setattr(torch.cpu, function, lambda *_: {})
    torch.cpu.current_device = lambda: 0
    sys.modules["torchtitan.models.moe.kernels"] = SimpleNamespace(generate_permute_indices=None)
    factors = collectives._get_gradient_divide_factors  # Gloo has only the plain sum.
    collectives._get_gradient_divide_factors = lambda *args: factors(*args[:5], True)
    from torchtitan.config import ConfigManager
    from torchtitan.models.llama3 import llama3_args
    from torchtitan.train import Trainer

    layers = int(os.environ.get("LAYERS", 1))
    vars(llama3_args["debugmodel"]).update(n_layers=layers, dim=64, vocab_size=128)
    shards = sys.modules.get("teson.torchrun.snapshots.shards")
    if shards and "JOINT_SNAPSHOTS" in os.environ:  # as release 0.4.0 wrote them
        dcp = torch.distributed.checkpoint
        shards.save = lambda state, folder: dcp.save(state, checkpoint_id=folder)
    if "--fault_tolerance.enable" in sys.argv:
        from torchtitan.experiments.ft.train import FTTrainer as Trainer

    class Struck(Trainer):
        def train_step(self, *args):
            strike(self.step)
            super().train_step(*args)

    words = f"""--job.dump_folder {out} --model.hf_assets_path tokenizer --training.dataset_path c4
        --training.seq_len 16 --training.steps {STEPS} --training.local_batch_size 1 --debug.seed 1
        --training.mixed_precision_param float32 --checkpoint.enable --checkpoint.interval 10"""
    job = Struck(ConfigManager().parse_args(words.split() + sys.argv[3:]))
    job.train()
    job.close()
    return job.model_parts[0]


def lightning():
    from lightning import LightningModule, Trainer

    class Module(Net, LightningModule):
        def training_step(self, x):
            strike(self.global_step + 1)
            return self(x)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    net = Module()
    options = {"accelerator": "cpu", "devices": 2, "enable_progress_bar": False}
    epochs = os.environ.get("EPOCHS")
    options |= {"max_epochs": int(epochs)} if epochs else {"max_steps": STEPS}
    Trainer(default_root_dir=out, **options).fit(net, torch.utils.data.DataLoader(DATA, 4))
    return net


print_weights(globals()[name]())
dist.barrier()
dist.destroy_process_group()
