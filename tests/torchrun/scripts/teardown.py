"""teardown.py FAULT HANDLER: the last rank fails once, and the others handle SIGTERM.

A handler that comes to its end leaves the file handled-RANK. Only the handler "uploads"
imports torch.
"""

import atexit
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

fault, handler = sys.argv[1:]
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def compute(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        sum(range(10**6))
        time.sleep(0.01)


def handle(*_):
    if handler in ("idle", "hangs"):
        time.sleep(25 if handler == "idle" else 600)
    elif rank > 0:  # as at a barrier
        while not Path("handled-0").exists():
            time.sleep(0.1)
    elif handler == "uploads":
        ThreadPoolExecutor().submit(time.sleep, 12).result()
    elif handler == "computes":
        compute(12)
    else:
        (thread := threading.Thread(target=compute, args=[12])).start()
        thread.join()
    Path(f"handled-{rank}").touch()
    os._exit(143)


if Path("failed").exists():
    Path("restarted").touch()
    sys.exit()
if handler == "uploads":
    import torch  # noqa: F401
if rank < size - 1:
    signal.signal(signal.SIGTERM, handle)
    Path(f"ready-{rank}").touch()
    time.sleep(600)
while len(list(Path().glob("ready-*"))) < size - 1:
    time.sleep(0.1)
Path("failed").touch()
if fault == "kill":
    os.kill(os.getpid(), signal.SIGKILL)
atexit.register(time.sleep, 600)
raise ValueError("a planted bug")
