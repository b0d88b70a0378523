"""Trains for 24 steps, which sleep for known times, and notes in `diary` what it does when.

Under torchrun it saves every 8 steps. Its arguments are `step=SECONDS`, `save=SECONDS`,
`start=SECONDS`, `items=N`, and faults such as `kill=12`. Only `raise` strikes more than once.
`crash=2` kills its second start.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

SETTINGS = {name: float(value) for name, value in (each.split("=") for each in sys.argv[1:])}
# After a rollback, `teson launch` undoes the changes to files, except to those that stay open.
DIARY = open("diary", "a")  # noqa: SIM115


def note(what):
    print(time.time(), what, file=DIARY, flush=True)


def is_due(fault, step):
    if SETTINGS.get(fault) != step or fault in Path("diary").read_text().split():
        return False
    note(fault)
    return True


class SlowToSave:
    def __reduce__(self):
        time.sleep(SETTINGS.get("save", 0))
        return set, ()


def backward(step):
    loss = model(torch.full((1, 4), step / 24)).square().sum()
    if SETTINGS.get("raise") == step:
        raise ValueError("a bad batch")
    if is_due("bar", step):
        print("50%|#####     |", end="\r", file=sys.stderr, flush=True)
    if is_due("kill", step):
        signal.raise_signal(signal.SIGKILL)
    if is_due("hang", step):
        time.sleep(600)
    time.sleep(SETTINGS.get("step", 0))
    loss.backward()
    return loss.item()


def update():
    optimizer.step()
    optimizer.zero_grad()
    note("step")


def under_torchrun():
    done = 0
    if Path("state.pt").exists():
        state = torch.load("state.pt", weights_only=False)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]
    for step in range(done + 1, 25):
        backward(step)
        update()
        if step % 8 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save(state | {"step": step, "slow": SlowToSave()}, "state.pt")


def under_launch():
    import teson

    job = teson.join()
    job.keep(model=model, optimizer=optimizer)
    for step in job.steps(range(1, 25)):
        job.accumulate(backward, [step] * int(SETTINGS.get("items", 1)))
        update()


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
time.sleep(SETTINGS.get("start", 0))
note("ready")
if SETTINGS.get("crash") == Path("diary").read_text().count("ready"):
    signal.raise_signal(signal.SIGKILL)
if "TORCHELASTIC_RUN_ID" in os.environ:
    under_torchrun()
else:
    under_launch()
