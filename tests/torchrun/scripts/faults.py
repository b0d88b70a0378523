"""FAULTS lists "kind:step" for the last rank, one for each attempt. While the file HOLD exists,
steps are slow, so that a test can act before the script ends."""

import ctypes
import hashlib
import os
import random
import signal
import threading
import time

STEPS_BEGAN = []


def rank():
    """Lightning's own launcher sets no RANK."""
    return int(os.environ.get("RANK") or os.environ["LOCAL_RANK"])


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def strike(step):
    if os.path.exists(os.environ.get("HOLD", "")):
        time.sleep(0.3)
    faults = os.environ.get("FAULTS", "").split()[int(os.environ["TORCHELASTIC_RESTART_COUNT"]) :]
    kind, at = faults[0].split(":") if faults else ("", -1)
    if kind == "random" and step % 5 == 0 and threading.active_count() < 3:
        threading.Timer(random.uniform(0, 0.3), kill).start()
    STEPS_BEGAN.append(time.monotonic())
    # At any instant of the five steps and the save that follow the first checkpoint.
    if kind == "anytime" and len(STEPS_BEGAN) == 7:
        threading.Timer(random.uniform(0, 1.5 * (STEPS_BEGAN[6] - STEPS_BEGAN[1])), kill).start()
    if kind == "anytime" and len(STEPS_BEGAN) == 13:
        kill()
    if kind == "evaluate" and step == int(at) and os.environ["RANK"] == "0":
        time.sleep(300)
    if kind == "evaluate" or rank() != int(os.environ["WORLD_SIZE"]) - 1:
        return
    if kind == "slow":
        time.sleep(0.2)
    if step != int(at):
        return
    while kind == "spin":
        pass
    if kind == "raise":
        raise ValueError("a planted bug")
    {
        "kill": kill,
        "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
        "sleep": lambda: time.sleep(3600),
        "gil": lambda: [ctypes.PyDLL(None).sleep(3600) for _ in range(9)],
        "pause": lambda: time.sleep(30),
    }[kind]()


def print_weights(model):
    shards = (getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)) for p in model.parameters())
    local = (each.detach().numpy().tobytes() for each in shards)
    digest = hashlib.sha256(b"".join(local)).hexdigest()
    os.write(1, f"weights {rank()} {digest}\n".encode())
