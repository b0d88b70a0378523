"""server.py LIBRARIES DESCRIPTOR: imports libraries once, and runs programs in forks of itself.

For each stand-in (stand_in.py) that connects, it forks a monitor, which forks the program. The
monitor reports the program's pid and exit code, and kills it if the stand-in dies.
"""

import atexit
import contextlib
import fcntl
import gc
import json
import os
import resource
import runpy
import select
import signal
import site
import socket
import sys
import threading
import time
import types

import preloads

IDLE_SECONDS_MAX = 600
REQUEST_BYTES_MAX = 1 << 20
FILES_MAX = 250


def take_files(numbers, received):
    spare = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers + received) + 1) for file in received]
    for file in received:
        os.close(file)
    for number, file in zip(numbers, spare):
        os.dup2(file, number)
        os.close(file)


def take_surroundings(request, set_by_imports):
    os.chdir(request["folder"])
    os.sched_setaffinity(0, request["cpus"])
    for limit, values in request["limits"]:
        resource.setrlimit(limit, values)
    os.environ.clear()
    os.environ.update(set_by_imports | request["variables"])
    # A worker checks that its parent is the process that its ticket names.
    if ticket := os.environ.get("TESON_PROC"):
        os.environ["TESON_PROC"] = f"{os.getppid()}:{ticket.partition(':')[2]}"
    sys.path[:] = request["module_path"]
    sys.path_importer_cache.clear()


def take_signals(request):
    """The server has inherited those of the stand-in that started it."""
    for number in signal.valid_signals():
        if number in request["ignored_signals"]:
            signal.signal(number, signal.SIG_IGN)
        elif number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        elif signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked_signals"])


def reseed():
    """A new process gets its seeds from the system. `random` sees to that by itself."""
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    sys.modules["torch"].default_generator.seed()


def execute(words):
    """Does what `python WORDS…` does after its start."""
    sys.modules.pop("sitecustomize", None)
    site.execsitecustomize()
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = types.ModuleType("__main__")
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(words[1])
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        sys.path.insert(0, "")
        exec(words[1], vars(main))
    else:
        sys.argv = words
        sys.path.insert(0, os.path.dirname(os.path.realpath(words[0])))
        main.__file__ = os.path.abspath(words[0])
        with open(main.__file__, "rb") as file:
            code = compile(file.read(), main.__file__, "exec")
        exec(code, vars(main))


def run_to_exit(words):
    """Exits like Python, except that the libraries are not torn down, which takes a second."""
    status = 0
    try:
        execute(words)
    except SystemExit as error:
        status = error.code or 0
        if not isinstance(status, int):
            print(status, file=sys.stderr)
            status = 1
    except BaseException as error:
        sys.last_value = error
        sys.excepthook(*sys.exc_info())
        status = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    vars(sys.modules["__main__"]).clear()  # This closes the files that the program has left open.
    gc.collect()
    os._exit(status)


def monitor(link, set_by_imports):
    message, received, *_ = socket.recv_fds(link, REQUEST_BYTES_MAX, FILES_MAX)
    if select.select([link], [], [], 0)[0]:  # The stand-in has died during the imports.
        return
    request = json.loads(message)
    if (pid := os.fork()) == 0:
        link.close()
        os.setpgid(0, 0)
        take_files(request["files"], received)
        take_surroundings(request, set_by_imports)
        take_signals(request)
        reseed()
        run_to_exit(request["words"])
    os.setpgid(pid, pid)
    for file in received:
        os.close(file)

    def report():
        # The program stays a zombie, so that its pid is not reused while it may be signalled.
        with contextlib.suppress(OSError):
            link.send(b"%d" % pid)
            end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            link.send(b"%d" % (end.si_status if end.si_code == os.CLD_EXITED else -end.si_status))

    threading.Thread(target=report, daemon=True).start()
    with contextlib.suppress(ConnectionError):
        link.recv(1)
    os.killpg(pid, signal.SIGKILL)
    usage = os.wait4(pid, 0)[2]
    if path := request["variables"].get("TESON_TEST_CPU_FILE"):
        with open(path, "a") as file:
            print(usage.ru_utime + usage.ru_stime, file=file)


def serve(listener, set_by_imports):
    """Returns when the test session's folder is gone, or nobody has connected for long."""
    last_use = time.monotonic()
    while os.path.exists(listener.getsockname()) and time.monotonic() < last_use + IDLE_SECONDS_MAX:
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        if not select.select([listener], [], [], 1)[0]:
            continue
        last_use = time.monotonic()
        with listener.accept()[0] as link:
            if os.fork() == 0:
                try:
                    listener.close()
                    monitor(link, set_by_imports)
                except BaseException:
                    sys.excepthook(*sys.exc_info())
                os._exit(1)


def main():
    libraries, descriptor = sys.argv[1:]
    listener = socket.socket(fileno=int(descriptor))
    before = dict(os.environ)
    gc.disable()
    getattr(preloads, f"import_{libraries}")()
    gc.freeze()  # A collection in a fork would copy every page.
    gc.enable()
    serve(listener, dict(os.environ.items() - before.items()))
    os._exit(0)


main()
