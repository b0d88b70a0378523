"""A healthy script with the habits of public repositories. Its command line never changes: the
settings come from settings.json, recipe.py, the files in data/ and the variables SEED and OUT.

Rank 0 prints what it sees, so that a trace of the launcher shows in the output.
"""

import hashlib
import json
import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import safetensors.torch
import torch
import torch.distributed as dist

sys.path.append(os.getcwd())
import recipe  # noqa: E402

config = SimpleNamespace(**json.loads(Path("settings.json").read_text()))
out = Path(os.environ.get("OUT", config.out))
rank = int(os.environ["RANK"])


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": recipe.loss(super().forward(x), x)}


def say(*words):
    if rank == 0:
        print(*words)


def show_listing():
    dist.barrier()
    say("listing", sorted(map(str, out.rglob("*"))), sorted({*os.listdir()} - {"teson-runs"}))
    dist.barrier()


def prepare():
    if "clears_runs" in config.habits:
        shutil.rmtree("runs", ignore_errors=True)
    if "clears_output" in config.habits:
        shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True, exist_ok=True)
    if "asks" in config.habits:
        say("the answer is", input("go on? "))
    if "caches" in config.habits:
        os.makedirs("cache", exist_ok=True)
        for number, row in enumerate(rows[:40]):
            torch.save({"row": row.clone()}, f"cache/{number}.pt")
    if "copies_settings" in config.habits:
        shutil.copy("settings.json", out)
    if "progress_bar" in config.habits:
        print("\r 50% █████\r100% ██████████", end="")


def write(state, path):
    if config.writer == "torch":
        torch.save(state, path)
    elif config.writer == "renamed":
        torch.save(state, f"{path}.tmp")
        os.replace(f"{path}.tmp", path)
    elif config.writer == "safetensors":
        safetensors.torch.save_file(state, path)
    else:
        with open(path, "wb") as file:
            pickle.dump({name: value.numpy() for name, value in state.items()}, file)


def read(path):
    if config.writer == "pickle":
        return {name: torch.tensor(each) for name, each in pickle.loads(path.read_bytes()).items()}
    return (safetensors.torch.load_file if config.writer == "safetensors" else torch.load)(path)


def checkpoints():
    return sorted(out.glob(f"**/*rank{rank if config.layout == 'per_rank' else 0}.pt"))


def save(optimizer, step):
    if rank > 0 and config.layout != "per_rank":
        return
    for old in checkpoints() if config.layout == "deletes_first" else []:
        old.unlink()
    prefix = {"last": "", "folders": f"{step:02}/"}.get(config.layout, f"{step:02}-")
    (path := out / f"{prefix}rank{rank}.pt").parent.mkdir(exist_ok=True)
    state = dict(net.state_dict(), step=torch.tensor(step))
    for index, values in optimizer.state_dict()["state"].items():
        state[f"momentum{index}"] = values["momentum_buffer"]
    write(state, path)
    # Other ranks may be saving just now.
    assert not [name for name in os.listdir(out) if name.startswith(".") and name[:4] != ".tmp"]
    for old in checkpoints()[:-2] if config.layout == "per_rank" else []:
        old.unlink()
    if "links_newest" in config.habits and rank == 0:
        (out / "newest").unlink(missing_ok=True)
        (out / "newest").symlink_to(path.relative_to(out))


def train_by_hand():
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), config.rate, momentum=0.9)
    done = 0
    if checkpoints() and (config.resumes or config.rolls_back):
        state = read(checkpoints()[0 if config.rolls_back else -1])
        net.load_state_dict(state, strict=False)
        for index, weight in enumerate(net.parameters()):
            optimizer.state[weight]["momentum_buffer"] = state[f"momentum{index}"].clone()
        done = int(state["step"])
    for step in range(done + 1, config.steps + 1):
        (loss := model(rows[2 * step + rank])["loss"]).backward()
        optimizer.step()
        optimizer.zero_grad()
        say("step", step, loss.item())
        if "logs" in config.habits and rank == 0:
            with open(out / "log", "a") as log:
                print(step, file=log)
        if step % 4 == 0:
            save(optimizer, step)
            show_listing()


def train_with_trainer():
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Events(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            say("step", state.global_step)

        def on_save(self, *_, **__):
            show_listing()

    arguments = TrainingArguments(
        str(out),
        learning_rate=config.rate,
        max_steps=config.steps,
        lr_scheduler_type="constant",
        per_device_train_batch_size=2,
        save_steps=4,
        save_total_limit=1 if config.layout == "last" else None,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(net, arguments, train_dataset=[{"x": x} for x in rows], callbacks=[Events])
    trainer.remove_callback(PrinterCallback)  # It prints the time.
    named = get_last_checkpoint(out) if config.resumes else None
    if config.rolls_back and (out / "checkpoint-4").exists():
        named = str(out / "checkpoint-4")
    trainer.train(named)


dist.init_process_group("gloo")
torch.manual_seed(int(os.environ.get("SEED", 0)))
net = Net(config.width, config.width)
numbers = [int(n) for file in sorted(Path("data").iterdir()) for n in file.read_text().split()]
rows = torch.outer(torch.tensor(numbers), torch.arange(config.width)).sin()
if rank == 0:
    prepare()
show_listing()
train_with_trainer() if config.uses_trainer else train_by_hand()
dist.barrier()
if rank == 0:
    torch.save(net.state_dict(), out / "final")
    say("weights", hashlib.sha256(net.weight.detach().numpy()).hexdigest())
    print("script: done", file=sys.stderr)
    if "uploads" in config.habits:
        command = f"sleep 1; echo uploading; cp {out}/final uploaded"
        subprocess.Popen(command, shell=True, start_new_session=True)
dist.barrier()
dist.destroy_process_group()
