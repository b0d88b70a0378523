"""signalled.py START_METHOD: rank 0 sends SIGTERM to its children, and prints how they end."""

import multiprocessing
import os
import signal
import sys
import time

if __name__ == "__main__" and os.environ["RANK"] == "0":
    from torch.utils.data import DataLoader

    context = multiprocessing.get_context(sys.argv[1])
    child = context.Process(target=time.sleep, args=[3600])
    child.start()
    child.terminate()
    child.join()
    print("ended: a child", child.exitcode)

    for sender in ("its loader", "another program"):
        batches = iter(DataLoader(range(99), num_workers=1, multiprocessing_context=context))
        next(batches)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch would raise at the death of a worker.
        (worker,) = batches._workers
        if sender == "its loader":
            worker.terminate()
        else:
            os.system(f"kill -TERM {worker.pid}")
        worker.join()
        print("ended: a worker, by", sender, worker.exitcode)
