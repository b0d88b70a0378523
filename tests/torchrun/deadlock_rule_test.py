"""`teson torchrun` judges the table as teson/controller/control/deadlock_test.cpp does."""

import ctypes
import http.client
import socket
import subprocess
import sys
import threading

import pytest
from harness import SOURCE, wait_until
from interpreter import PACKAGE

from teson.program import LIBRARY
from teson.torchrun import deadlock
from teson.torchrun.messages import Stuck
from teson.torchrun.node.activity import Doing

pytestmark = pytest.mark.one_process

LINES = (SOURCE / "tests/support/deadlock_stacks.txt").read_text().splitlines()
ROWS = [[cell.strip() for cell in line.split("|")] for line in LINES if not line.startswith("#")]


def call_within(frames, function):
    """Calls `function` below real frames with these files and names."""
    for frame in frames.split():
        file, name = frame.split(":")
        scope = {"inner": function}
        exec(compile(f"def {name}(): return inner()", f"/lib/{file}", "exec"), scope)
        function = scope[name]
    return function()


@pytest.mark.parametrize(("verdict", "kernel", "frames", "other_frames"), ROWS)
def test_a_rank_is_judged_as_the_table_says(verdict, kernel, frames, other_frames):
    def judge():
        stuck = Stuck.IN_PASS if deadlock.is_in_pass() else Stuck.IN_STEP
        is_stuck = not deadlock.awaits_data() and Doing.of_wait(kernel).confirms(stuck)
        return stuck.name.lower() if is_stuck else "may_work"

    meeting = threading.Barrier(2)
    other = threading.Thread(
        target=call_within, args=[other_frames, lambda: (meeting.wait(), meeting.wait())]
    )
    other.start()
    meeting.wait()
    found = call_within(frames, judge)
    meeting.wait()
    other.join()
    assert found == verdict


def test_a_rank_that_exits_can_be_judged():
    """While Python exits, the main thread may be in native code, with no frame below it."""
    script = """
import atexit, os, sys, threading, time
from teson.torchrun import deadlock

def judge():
    while threading.main_thread().ident in sys._current_frames():
        time.sleep(0.01)
    try:
        print(deadlock.awaits_data(), deadlock.is_in_pass(), flush=True)
    finally:
        os._exit(0)

threading.Thread(target=judge, daemon=True).start()
atexit.register(time.sleep, 600)
"""
    answers = subprocess.check_output([sys.executable, "-c", script], cwd=PACKAGE, text=True)
    assert answers == "False False\n"


def test_a_workers_stack_says_whether_a_thread_waits_for_a_server():
    library = ctypes.CDLL(str(LIBRARY))
    library.teson_main_thread_stack.restype = ctypes.c_char_p
    deadlock.answer_about_servers(library)

    def has_mark():
        return b"a thread waits for a server\n" in library.teson_main_thread_stack()

    assert not has_mark()
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = http.client.HTTPConnection(*server.getsockname())
        client.request("GET", "/")
        prefetcher = threading.Thread(target=client.getresponse)
        prefetcher.start()
        with server.accept()[0] as peer:
            wait_until(has_mark, 60, lambda: "the stack has no mark")
            peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            prefetcher.join()
        client.close()
    assert not has_mark()
