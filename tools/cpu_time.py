"""cpu_time.py FILE COMMAND…: runs the command, and appends its CPU seconds to the file.

Unlike `time`, it also counts orphans, such as the workers of a controller that a test has killed.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys

PR_SET_CHILD_SUBREAPER = 36


def main() -> None:
    path, *command = sys.argv[1:]
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    signal.signal(signal.SIGINT, lambda *_: None)  # The command decides when to end.
    process = subprocess.Popen(command)
    pid, status = os.wait()
    while pid != process.pid:
        pid, status = os.wait()
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    times = os.times()
    with open(path, "a") as file:
        print(times.children_user + times.children_system, file=file)
    sys.exit(os.waitstatus_to_exitcode(status))


if __name__ == "__main__":
    main()
