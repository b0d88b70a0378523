"""A Python whose workers are forks of one process, since importing TRL takes longer than they do.

`forked_python.py SOCKET` serves. With further arguments it stands in for `python`, and shares its
files, its environment and its end with a fork.
"""

import fcntl
import gc
import json
import os
import runpy
import signal
import socket
import sys

WORKER = "teson.launch.worker"


def stand_in(link, path, arguments):
    if WORKER not in arguments:
        os.execv(sys.executable, [sys.executable, *arguments])
    files = [n for n in range(100) if os.path.exists(f"/proc/self/fd/{n}") and n != link.fileno()]
    signal.signal(signal.SIGQUIT, signal.SIG_IGN)  # It only asks a worker for its stack.
    link.connect(path)
    request = files, os.getcwd(), dict(os.environ), arguments[1:]
    socket.send_fds(link, [json.dumps(request).encode()], files)
    status = int(link.recv(16))
    os.kill(os.getpid(), -status) if status < 0 else sys.exit(status)


def work(link):
    request, received, *_ = socket.recv_fds(link, 1 << 20, 100)
    files, folder, environment, sys.argv = json.loads(request)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        fcntl.fcntl(link, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(link, fcntl.F_SETFL, os.O_ASYNC)  # The stand-in's end then ends this too.
        link.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    link.close()
    for number, file in zip(files, [fcntl.fcntl(each, fcntl.F_DUPFD, 100) for each in received]):
        os.dup2(file, number)
    os.chdir(folder)
    os.environ.update(environment)
    os.environ["TESON_PROC"] = f"{os.getppid()}:{environment['TESON_PROC'].partition(':')[2]}"
    runpy.run_module(WORKER, run_name="__main__", alter_sys=True)
    os._exit(0)


def serve(listener, path):
    from unittest import mock

    sys.modules["triton"] = None
    import stand_ins

    # CUDA must not start before the fork.
    answers = dict(get_device_capability=lambda *_: (9, 0), is_available=lambda: True)
    with mock.patch.multiple("torch.cuda", **answers):
        stand_ins.bitsandbytes()
        from transformers import LlamaForCausalLM  # noqa: F401
        from trl import DPOTrainer, GRPOTrainer, SFTTrainer  # noqa: F401
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener.bind(path)
    listener.listen()
    print("ready")
    while True:
        with listener.accept()[0] as link:
            if not os.fork():
                listener.close()
                work(link)


own = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
stand_in(own, sys.argv[1], sys.argv[2:]) if sys.argv[2:] else serve(own, sys.argv[1])
