"""Makes restarts cheap. Without arguments, it imports torch and serves the socket `forks`.
`python -S forks.py SCRIPT ARGS...` stands in for a rank, which runs in a fork of that server."""

import fcntl
import json
import os
import runpy
import signal
import socket
import sys

DESCRIPTORS = "TESON_RANK_DESCRIPTORS"


def stand_in(channel):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    channel.connect("forks")
    order = json.dumps([sys.argv[1:], dict(os.environ)]).encode()
    socket.send_fds(channel, [order], [1, 2, *json.loads(os.environ[DESCRIPTORS])[1:]])
    pid = int(channel.recv(32))
    signal.signal(signal.SIGTERM, lambda number, _: os.kill(pid, number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    status = int(channel.recv(32))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(-status) if status < 0 else sys.exit(status)


def run_rank(client):
    from teson.torchrun.rank import attach

    order, (out, err, *shared), *_ = socket.recv_fds(client, 1 << 20, 5)
    os.setsid()
    client.send(b"%d" % os.getpid())
    # SIGIO ends it once its stand-in is gone.
    fcntl.fcntl(client, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(client, fcntl.F_SETFL, os.O_ASYNC)
    os.dup2(out, 1)
    os.dup2(err, 2)
    sys.argv, variables = json.loads(order)
    os.environ.update(variables, **{DESCRIPTORS: json.dumps([os.fstat(shared[0]).st_ino, *shared])})
    attach()
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except Exception:
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    os._exit(0)


def serve(channel):
    channel.bind("forks")
    channel.listen()
    import gc

    import torch._dynamo  # noqa: F401 (optimizers import it)

    import teson.torchrun.rank  # noqa: F401

    gc.freeze()
    while True:
        client, _ = channel.accept()
        if os.fork() == 0:
            if (pid := os.fork()) == 0:
                run_rank(client)
            try:
                ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # It keeps its pid.
                client.send(
                    b"%d" % (ended.si_status * (1 if ended.si_code == os.CLD_EXITED else -1))
                )
                client.recv(1)
            finally:
                os.wait()
                os._exit(0)
        client.close()


(stand_in if sys.argv[1:] else serve)(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
