"""endings.py HABIT: four epochs of ten steps, with a checkpoint after each."""

import multiprocessing
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

import teson

(habit,) = sys.argv[1:]
CHECKPOINT = Path("out/last.pt")
is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"


def is_first_time(name):
    is_new = not os.path.exists(name)
    Path(name).touch()
    return is_new


def replace_and_die(*paths, replace=os.replace):
    replace(*paths)
    os.kill(os.getpid(), signal.SIGKILL)


def save(step):
    if habit == "dies_in_the_last_save" and step == 40 and is_first_attempt:
        os.replace = replace_and_die  # Tesón makes the save atomic with this function.
    if dist.get_rank() == 0:
        torch.save([step, net.state_dict(), optimizer.state_dict()], CHECKPOINT)
    dist.barrier()


def validate(step):
    if habit == "always_raises" or (habit == "raises_at_the_end" and step == 40):
        raise KeyError("accuracy")
    if habit == "names_cuda_at_the_end" and step == 40:
        raise RuntimeError("Input type (CUDABFloat16Type) and weight type should be the same")
    if habit == "is_reset_at_the_end" and step == 40:
        raise ConnectionResetError(104, "Connection reset by peer")
    if habit == "raises_once" and dist.get_rank() == 0 and is_first_time("raised"):
        raise ConnectionError("no upload")
    if habit == "always_exits":
        sys.exit("the accuracy is too low")


def grade():
    """Ends a child that is in native code, where no handler of Python's runs."""
    child = multiprocessing.get_context("fork").Process(target=sum, args=[range(10**13)])
    child.start()
    child.terminate()
    child.join()
    assert child.exitcode == -signal.SIGTERM


def hang_until_signalled():
    if habit == "signals_itself":
        threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGTERM]).start()
    else:
        os.system(f"kill -TERM {os.getpid()}")
    sum(range(10**13)) if habit == "is_signalled" else time.sleep(3600)


dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(8, 8)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
if habit == "skips_existing" and CHECKPOINT.exists():
    sys.exit(0)
CHECKPOINT.parent.mkdir(exist_ok=True)
done = 0
if CHECKPOINT.exists():
    done, weights, state = torch.load(CHECKPOINT)
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)

for step in range(done + 1, 41):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    is_epoch_over = step % 10 == 0
    if teson.should_save() or is_epoch_over:
        save(step)
    if is_epoch_over:
        validate(step)
    if step == 14 and dist.get_rank() == 1 and is_first_time("struck"):
        if habit == "skips_existing":
            os.kill(os.getpid(), signal.SIGKILL)
        elif habit == "forks":
            grade()
        elif habit in ("signals_itself", "is_signalled"):
            hang_until_signalled()
dist.barrier()
dist.destroy_process_group()
