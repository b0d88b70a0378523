"""mishaps.py PLAN: a script that forks, sends signals, uses the store, and perhaps has a bug.

The plan is JSON, and names the points at which each of these happens; see ../verdicts_test.py.
With KILL=PLACE:STEP:RANK, that rank is also killed there once.
"""

import ctypes
import hashlib
import json
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import teson

plan = SimpleNamespace(**json.loads(sys.argv[1]))
rank = int(os.environ["RANK"])
multiprocessing.set_start_method("fork")
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def connect():
    return dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))


def exit_code_of(target, *arguments, terminates=False):
    child = multiprocessing.Process(target=target, args=arguments)
    child.start()
    if terminates:
        child.terminate()
    child.join()
    return child.exitcode


class Habits:
    """Each of these is harmless under torchrun."""

    def ends_a_fork():
        assert exit_code_of(sum, range(10**13), terminates=True) == -signal.SIGTERM

    def ends_a_pool():
        with multiprocessing.Pool(1) as pool:
            assert pool.apply(abs, [-1]) == 1
            pool.apply_async(time.sleep, [3600])

    def ends_a_program():
        child = subprocess.Popen(["sleep", "3600"])
        child.terminate()
        assert child.wait() == -signal.SIGTERM

    def has_a_failing_fork():
        assert exit_code_of(int, "no number") == 1

    def handles_sigterm():
        Habits.handles_a_signal(signal.SIGTERM)

    def handles_a_signal(number=signal.SIGUSR1):
        heard = []
        before = signal.signal(number, lambda *_: heard.append(number))
        signal.raise_signal(number)
        signal.signal(number, before)
        assert heard == [number]

    def counts_in_the_store():
        store = connect()
        key = f"count-{rank}"
        assert store.add(key, 1) + 1 == store.add(key, 1)

    def uses_the_store_late():
        time.sleep(0.5 * rank)  # Rank 0 may have ended by now.
        Habits.counts_in_the_store()


class Bugs:
    """Each of these fails the job under torchrun."""

    def raises():
        raise KeyError("accuracy")

    def exits():
        sys.exit("the accuracy is too low")

    def exits_abruptly():
        os._exit(3)

    def needs_a_failing_fork():
        assert exit_code_of(int, "no number") == 0

    def has_a_failing_loader():
        list(DataLoader(["no number"], batch_size=None, collate_fn=int, num_workers=1))

    def terminates_itself():
        threading.Timer(0, os.kill, [os.getpid(), signal.SIGTERM]).start()
        time.sleep(3600)

    def kills_itself():
        os.kill(os.getpid(), signal.SIGKILL)

    def crashes():
        ctypes.string_at(0)

    def aborts():
        os.abort()

    def misses_a_key():
        connect().wait(["never set"], timedelta(seconds=0.1))


def reach(place, step=0):
    if os.environ.get("KILL") == f"{place}:{step}:{rank}" and not os.path.exists("killed"):
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    for event in plan.events:
        if event["place"] == place and step in event["steps"] and rank in event["ranks"]:
            if hasattr(Bugs, event["action"]):
                Path("bug").touch()
            (vars(Habits) | vars(Bugs))[event["action"]]()


def save(step):
    if plan.has_barriers:
        dist.barrier()
    if rank == 0:
        path = f"out/{step:02}.pt" if plan.layout == "numbered" else "out/last.pt"
        state = [f"step {step}.", net.state_dict(), optimizer.state_dict()]
        torch.save(state, "unfinished" if plan.layout == "renamed" else path)
        if plan.layout == "renamed":
            os.replace("unfinished", path)
    if plan.has_barriers:
        dist.barrier()


def load():
    os.makedirs("out", exist_ok=True)
    for path in sorted(Path("out").iterdir())[-1:]:
        step, weights, state = torch.load(path)
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
        return int(step.strip("step ."))
    return 0


reach("start")
dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(8, 8)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), 0.01, momentum=0.9)
steps = range(load() + 1, plan.steps + 1)
reach("loaded")
for step in DataLoader(steps, None, num_workers=plan.workers, generator=torch.Generator()):
    reach("step", step)
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + rank))
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if plan.asks and teson.should_save():
        save(step)
    if step % plan.every == 0:
        reach("before_save", step)
        save(step)
        reach("after_save", step)
reach("end")
Path(f"result-{rank}").write_text(hashlib.sha256(net.weight.detach().numpy()).hexdigest())
dist.barrier()
dist.destroy_process_group()
reach("exit")
