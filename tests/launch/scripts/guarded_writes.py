"""Writes files under guards of every kind. Each file names its step and the process that wrote it.

    guarded_writes.py STEPS DEATH...

A death names a place in a file at which the main process dies, as in `3:repeated/pickle`. With
`3:repeated/pickle/raise` it raises an exception there.
"""

import os
import pickle
import shutil
import signal
import sys

import safetensors.torch
import torch

import teson

rank = int(os.environ.get("RANK", 0))
is_main = rank == 0
is_stored = rank in (0, -1)
job = teson.join()
net = torch.nn.Linear(8, 8)
sgd = torch.optim.SGD(net.parameters(), 0.01)
ema = torch.optim.swa_utils.AveragedModel(net)
job.keep(net=net, sgd=sgd, ema=ema)


def note_leader():
    with open("leaders", "a") as file:
        print(step, os.getpid(), file=file)
    return os.getpid()


class Fuse:
    """Ends the main process while it is pickled, and so in the middle of a file."""

    def __init__(self, place):
        self.death = f"{step}:{place}"

    def __reduce__(self):
        mark = self.death.replace("/", "-")
        deaths = {self.death, f"{self.death}/raise"}.intersection(sys.argv)
        if os.getpid() == leader and deaths and not os.path.exists(mark):
            os.mknod(mark)
            if self.death not in deaths:
                raise OSError("the disk has failed")
            os.kill(os.getpid(), signal.SIGKILL)
        return int, ()


def record(place):
    """Its length depends on the process, so that two writers would tear a file."""
    pid = os.getpid()
    return [step, pid, bytes([pid % 251]) * (100000 + pid % 97), Fuse(place)]


def save(kind):
    if not is_main:
        return
    write(kind)


def write(kind):
    folder = f"{kind}/{step}"
    os.makedirs(f"{folder}.tmp", exist_ok=True)
    tensors = {"record": torch.tensor([step, *[os.getpid()] * (9 + os.getpid() % 97)])}
    safetensors.torch.save_file(tensors, f"{folder}.tmp/model.safetensors")
    assert safetensors.torch.load_file(f"{folder}.tmp/model.safetensors")["record"][0] == step
    shutil.rmtree(folder, ignore_errors=True)
    os.rename(f"{folder}.tmp", folder)

    torch.save(record(f"{kind}/torch"), f"{kind}/{step}.pt")
    assert torch.load(f"{kind}/{step}.pt", weights_only=False)[0] == step
    with open(f"{kind}/last.pickle", "wb") as file:
        pickle.dump(record(f"{kind}/pickle"), file)
    shutil.copy(f"{kind}/last.pickle", f"{kind}/{step}.pickle")
    with open(f"{kind}/log", "a") as file:
        print(step, os.getpid(), file=file)


def save_and_yield():
    if is_main:
        write("yielding")
        yield


for step in job.steps(range(1, int(sys.argv[1]) + 1)):
    job.accumulate(lambda x: net(x).square().mean().backward(), list(torch.ones(4, 8)))
    sgd.step()
    sgd.zero_grad()
    leader = job.once(note_leader)
    if is_main:
        ema.update_parameters(net)
        save("repeated")
    leader = job.once(note_leader)
    if is_main:
        save("alone")
    leader = job.once(note_leader)
    for _ in range(2):
        if is_main:
            write("leaving")
            break
    leader = job.once(note_leader)
    is_due = is_stored and step > 0
    if is_due:
        write("stored")
    leader = job.once(note_leader)
    list(save_and_yield())
    job.once(note_leader)

step = int(sys.argv[1]) + 1
leader = job.once(note_leader)
if is_main:
    ema.eval()
    save("final")
job.once(note_leader)
