"""Runs as a Python starts, and hands its program to a fork of server.py if that saves imports.

This process then only stands in for the fork: it passes signals on, and ends as the fork does.
The file that tools/setup puts into site-packages executes this one if TESON_TEST_FORKS is set.
"""

import fcntl
import json
import os
import re
import resource
import signal
import socket
import sys
import threading
import zlib

# Forks of one server share its addresses and hash seed, so consecutive starts use different ones.
SERVERS = 2
LIMITS = [getattr(resource, f"RLIMIT_{name}") for name in "AS CORE CPU FSIZE NOFILE".split()]
# Libraries read these as they are loaded, so other values need another server.
READ_AT_IMPORT = re.compile(
    r"(LD|OMP|MKL|ATEN|TORCH|HF|TRANSFORMERS|MOCK_CUDA)_.*|TORCHDYNAMO.*|USE_HUB_KERNELS"
    r"|PYTHONHASHSEED|PYTHONDONTWRITEBYTECODE|HOME|LANG"
)


def program_that_needs_torch():
    """Returns the command's arguments if it is a script, a worker, a proc or a job's helper."""
    words = getattr(sys, "orig_argv", [])[1:]
    if words[:1] == ["-u"]:
        del words[0]
    ours = r"-m teson\.\S*worker|-c .* teson\.(prepare\.server|actor\.process) "
    is_ours = re.match(ours, " ".join(words))
    return words if is_ours or (words and words[0].endswith(".py")) else None


def server_variables():
    variables = {name: os.environ[name] for name in filter(READ_AT_IMPORT.fullmatch, os.environ)}
    folders = os.environ.get("PYTHONPATH", "").split(":")
    variables["PYTHONPATH"] = ":".join(
        folder
        for folder in folders
        if not os.path.isdir(f"{folder}/teson") and not folder.endswith("teson/torchrun/site")
    )
    return variables


def connect(order):
    """Returns a connection to a suitable server, which it starts if there is none."""
    variables = server_variables()
    ceilings = [resource.getrlimit(limit)[1] for limit in LIMITS]  # A fork cannot raise these.
    key = zlib.crc32(repr((sys.prefix, ceilings, sorted(variables.items()))).encode())
    stem = f"{order['folder']}/{order['libraries']}-{key:08x}"
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with open(f"{stem}.starts", "ab", buffering=0) as starts:
        fcntl.flock(starts, fcntl.LOCK_EX)
        starts.write(b".")
        address = f"{stem}-{starts.tell() % SERVERS}"
        if link.connect_ex(address) != 0:
            start_server(order, address, variables)
            link.connect(address)
    return link


def start_server(order, address, variables):
    import subprocess

    if os.path.exists(address):
        os.unlink(address)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen()
    server = [sys.executable, "-u", order["server"], order["libraries"], str(listener.fileno())]
    with listener, open(f"{address}.log", "a") as log:
        subprocess.run(
            ["setsid", "--fork", *server],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
            cwd=order["folder"],
            env=variables | {"PATH": os.defpath},
            check=True,
        )


def pass_signals_on(pid):
    while True:
        os.kill(pid, signal.sigwait(signal.valid_signals() - {signal.SIGCHLD}))


def run_in_fork(order, words):
    """Returns the fork's exit code, which is negative for a signal."""
    files = [int(n) for n in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{n}")]
    files = list(filter(os.get_inheritable, files))  # The others are Python's own.
    signals = signal.valid_signals()
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # for pass_signals_on
    request = {
        "words": words,
        "files": files,
        "folder": os.getcwd(),
        "variables": dict(os.environ),
        "module_path": sys.path,
        "limits": [(limit, resource.getrlimit(limit)) for limit in LIMITS],
        "blocked_signals": list(blocked),
        "ignored_signals": [each for each in signals if signal.getsignal(each) == signal.SIG_IGN],
        "cpus": list(os.sched_getaffinity(0)),
    }
    link = connect(order)
    socket.send_fds(link, [json.dumps(request).encode()], files)
    pid = int(link.recv(32))
    threading.Thread(target=pass_signals_on, args=[pid], daemon=True).start()
    return int(link.recv(32))


def end_with(code):
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    os._exit(code)


def main():
    order = json.loads(os.environ["TESON_TEST_FORKS"])
    words = program_that_needs_torch()
    # A fork would not be on the emulated host.
    is_here = all(os.readlink(path) == name for path, name in order["namespaces"].items())
    if not words or not is_here:
        return
    try:
        end_with(run_in_fork(order, words))
    except BaseException as error:  # After an exception, Python would run the program again.
        os.write(2, f"no fork: {error!r}; see the logs in {order['folder']}\n".encode())
        os._exit(1)


main()
