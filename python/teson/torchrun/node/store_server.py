"""store_server.py SOCKET PORT: serves torch's TCPStore on a listening socket until its input ends.

This program imports nothing of Tesón.
"""

import os
import signal
import sys


def main() -> None:
    # Schedulers signal every process of a job, and the ranks need the store for their last save.
    for name in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2"):
        signal.signal(getattr(signal, f"SIG{name}"), signal.SIG_IGN)
    import torch

    listener, port = map(int, sys.argv[1:])
    options = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener}
    release = tuple(map(int, torch.__version__.split(".")[:2]))
    if (2, 4) <= release < (2, 8):  # Their default server cannot take a socket.
        options["use_libuv"] = False
    _store = torch.distributed.TCPStore("localhost", port, **options)  # type: ignore[attr-defined,arg-type]
    os.read(0, 1)


if __name__ == "__main__":
    main()
