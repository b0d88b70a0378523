"""A stand-in for model.python that forks Tesón's helper process from one that has done its imports.

Importing torch and transformers takes longer than the rest of a tiny job. Workers are started as
usual, since they must be children of the controller.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time

LAUNCHER = """#!{python} -S
import json, os, socket, sys
if sys.argv[1] != "-c":
    os.execv({python!r}, [{python!r}, *sys.argv[1:]])
link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
link.connect({address!r})
socket.send_fds(link, [json.dumps([sys.argv[2:], os.getcwd()]).encode()], [0, 1, 2])
link.recv(1)
"""


@contextlib.contextmanager
def warm_python(folder):
    """Yields the path of the stand-in."""
    address, launcher = folder / "python.socket", folder / "python"
    launcher.write_text(LAUNCHER.format(python=sys.executable, address=str(address)))
    launcher.chmod(0o755)
    with subprocess.Popen([sys.executable, __file__, address]) as server:
        try:
            while not address.exists():
                assert server.poll() is None
                time.sleep(0.1)
            yield str(launcher)
        finally:
            server.kill()


def _become_helper(link):
    message, files, *_ = socket.recv_fds(link, 1 << 16, 3)
    (program, *arguments), folder = json.loads(message)
    for number, file in enumerate(files):
        os.dup2(file, number)
    os.chdir(folder)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    threading.Thread(target=lambda: (link.recv(1), os._exit(0)), daemon=True).start()
    sys.argv = ["-c", *arguments]
    exec(program, {})


def _serve(address):
    import torch._dynamo
    import torch.export
    import transformers

    transformers.AutoModelForCausalLM, transformers.LlamaForCausalLM  # noqa: B018
    torch.export.export(torch.nn.Linear(1, 1), (torch.ones(1),), strict=False)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"{address}.new")
    listener.listen()
    os.rename(f"{address}.new", address)
    while True:
        with listener.accept()[0] as link:
            if os.fork() == 0:
                try:
                    _become_helper(link)
                finally:
                    os._exit(1)


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"  # OpenMP's threads do not survive a fork
    _serve(sys.argv[1])
