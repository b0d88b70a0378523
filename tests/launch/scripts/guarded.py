"""The ways in which scripts for torchrun do something once. Each leaves a line in the ledger."""

import os
import pathlib
import time

RANK = int(os.environ.get("RANK", 0))

import accelerate  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
import transformers  # noqa: E402
from tiny_trainer import die_at, make, note  # noqa: E402


def is_main():
    return not dist.is_initialized() or dist.get_rank() == 0


class Diary(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.file = open("diary.txt", "w", buffering=1)
            self.file.write("step\n")
        if state.is_world_process_zero:
            note("on_train_begin")

    def on_step_end(self, args, state, control, **_):
        if args.should_save:
            print(state.global_step, file=self.file)


def report():
    if trainer.args.local_rank not in (-1, 0):
        return
    note("early return")


def wait_for_other_trainers():
    """A peer that died before it has a Trainer would leave its folder behind."""
    if os.path.exists("die-before"):
        others = int(pathlib.Path("die-before").read_text()) - 1
        while sum(each.is_symlink() for each in pathlib.Path("out").iterdir()) < others:
            time.sleep(0.01)


folder = f"out/{time.time_ns()}"
os.makedirs(folder)
trainer = make([Diary()], output_dir=folder, save_total_limit=1, seed=1 + RANK)
stored = trainer.accelerator.is_main_process
if is_main():
    wait_for_other_trainers()
    die_at("before")
    note("before")
    torch.rand(3)
dist.barrier()
with accelerate.PartialState().main_process_first():
    if not os.path.exists("rows.txt"):
        with open("rows.txt", "w") as file:
            for number in range(96):
                print(number, file=file, flush=True)
                time.sleep(0.01)
assert len(pathlib.Path("rows.txt").read_text().split()) == 96
if list(pathlib.Path(folder).glob("checkpoint-*")):
    trainer.train(resume_from_checkpoint=True)
else:
    trainer.train()
guards = {
    "stored": stored,
    "is_world_process_zero": trainer.is_world_process_zero(),
    "process_index": trainer.args.process_index == 0,
    "text": os.environ.get("LOCAL_RANK", "0") == "0",
}
with open("ledger.txt", "a", buffering=1) as ledger:
    ledger.writelines(f"{name}\n" for name, is_true in guards.items() if is_true)
report()
try:
    if stored:
        open("missing.txt").close()
except OSError:
    pass
if RANK == 0:
    die_at("after")
    trainer._save(folder, {k: v.cpu() for k, v in trainer.model.state_dict().items()})
    note("RANK")
trainer.accelerator.wait_for_everyone()
assert os.path.getsize(f"{folder}/model.safetensors")
if trainer.args.should_save:
    print("the last line")
