"""Is `teson run --max-restarts`: runs the program, and runs it again whenever it fails."""

from __future__ import annotations

import ctypes
import itertools
import signal
import subprocess
import sys

_STOPS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
_AWAITED = {*_STOPS, signal.SIGCHLD}
_PR_SET_PDEATHSIG = 1
_PAUSE_SECONDS = 1.0


def _prepare_child() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _AWAITED)


def _run(command: list[str]) -> tuple[int, bool]:
    """Returns the program's status, and whether somebody has asked for its end."""
    program = subprocess.Popen(command, preexec_fn=_prepare_child)
    is_stopped = False
    while program.poll() is None:
        received = signal.sigwaitinfo(_AWAITED)
        if received.si_signo in _STOPS:
            is_stopped = True
            if received.si_pid:  # A terminal has sent its signal to the program too.
                program.send_signal(received.si_signo)
    return program.returncode, is_stopped


def main() -> None:
    """The arguments are the number of restarts, and the program's command."""
    restarts_max = int(sys.argv[1])
    # Under nohup, SIGHUP stays ignored.
    ignored = {each for each in _STOPS if signal.getsignal(each) == signal.SIG_IGN}
    _AWAITED.difference_update(ignored)
    signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    for restart in itertools.count(1):
        status, is_stopped = _run(sys.argv[2:])
        if status == 0 or is_stopped or restart > restarts_max:
            break
        cause = f"died of signal {-status}" if status < 0 else f"ended with status {status}"
        print(
            f"teson: the program has {cause}; restart {restart} of {restarts_max}", file=sys.stderr
        )
        if signal.sigtimedwait(_STOPS - ignored, _PAUSE_SECONDS):
            break
    sys.exit(128 - status if status < 0 else status)
