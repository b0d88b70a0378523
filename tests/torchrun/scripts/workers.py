"""workers.py loop|trainer FOLDER [START_METHOD] [WORD...] trains with a loader that has workers.

It saves only on request. While the file `slow` exists, steps are slow and it does not end.
"""

import multiprocessing
import os
import sys
import time
from pathlib import Path

# The workers of the second epoch wait here.
if __name__ == "__mp_main__" and "slow_imports" in sys.argv and os.path.exists("out-steps"):
    Path(f"importing-{os.getpid()}").touch()
    while os.path.exists("slow"):
        time.sleep(0.1)

import torch
import torch.distributed as dist
from faults import print_weights
from torch.utils.data import DataLoader

import teson

kind, out, *words = sys.argv[1:]
method = words[0] if words else "fork"
if "slow_imports" in words:
    multiprocessing.set_forkserver_preload([])  # Otherwise only the server imports this script.
STEPS = int(os.environ.get("STEPS", 100_000))
EPOCH = 8


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x.sin()).square().mean()}


def note_step(step):
    if dist.get_rank() == 0:
        with open(f"{out}-steps", "a") as file:
            print(step, file=file)
    if os.path.exists("slow"):
        time.sleep(0.3)


def train_by_hand(net):
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    step = max(map(int, os.listdir(out)), default=0)
    if step:
        weights, state = torch.load(f"{out}/{step}")
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
    loader = DataLoader(
        range(EPOCH),
        num_workers=2 if method == "fork" else 1,  # Each new Python imports torch.
        multiprocessing_context=method,
        persistent_workers="persistent" in words,
    )
    teson.should_save()
    while step < STEPS:
        for index in loader:
            if index != step % EPOCH or step == STEPS:
                continue
            step += 1
            model(torch.full([8], 0.1 * (step + dist.get_rank())))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            if teson.should_save():
                time.sleep(3)  # The node would have sent a deferred signal back by now.
                if dist.get_rank() == 0:
                    torch.save([net.state_dict(), optimizer.state_dict()], f"{out}/{step}")
            note_step(step)


def train_with_trainer(net):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            note_step(state.global_step)

    arguments = TrainingArguments(
        out,
        max_steps=STEPS,
        save_steps=STEPS,
        per_device_train_batch_size=2,
        dataloader_num_workers=2,
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"x": x} for x in torch.randn(1000, 8)]
    Trainer(net, arguments, train_dataset=rows, callbacks=[Steps]).train()


if __name__ == "__main__":
    os.makedirs(out, exist_ok=True)
    torch.manual_seed(0)
    net = Net(8, 8)
    {"loop": train_by_hand, "trainer": train_with_trainer}[kind](net)
    print_weights(net)
    dist.barrier()
    dist.destroy_process_group()
