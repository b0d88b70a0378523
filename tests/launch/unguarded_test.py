"""Processes that run the same writes at any pace find whole files. No worker runs here."""

import subprocess

import pytest
from harness import HANG_SECONDS
from interpreter import PACKAGE, PYTHON

PROGRAM = """
import functools, os, pathlib, random, sys, time
from teson.launch.files.one_writer import unguarded
unguarded.lost_writes.begin = lambda _: lambda: None
writes = unguarded.UnguardedWrites("run", host_of=lambda _: "", is_sharded=False)
def pause():
    time.sleep(random.choice([0, 0, 0, 0.002]))
def slow_replace(*paths):
    os.replace(*paths)
    pause()
print(flush=True), input()
for number in range(200):
    text = f"{number} {os.getpid()} " * (os.getpid() % 7 + 2000)
    temporary = os.path.abspath("saving.tmp")
    pause()
    if number % 2:
        writes.write_natively(temporary, lambda _: pathlib.Path(temporary).write_text(text))
    else:
        with writes.open(temporary, functools.partial(open, temporary, "w")) as file:
            file.write(text), pause()
    pause()
    writes.rename(slow_replace, temporary, str(number))
    first, pid, *_ = (found := pathlib.Path(str(number)).read_text()).split()
    assert found == f"{number} {pid} " * (int(pid) % 7 + 2000), (number, first)
print("done", flush=True), input()
"""


@pytest.mark.slow
def test_a_temporary_name_serves_many_files(tmp_path):
    command = ["env", f"PYTHONPATH={PACKAGE}", PYTHON, "-c", PROGRAM]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    processes = [subprocess.Popen(command, cwd=tmp_path, **pipes) for _ in range(4)]
    try:
        for expected in ("\n", "done\n"):  # No process ends before all have finished.
            assert [each.stdout.readline() for each in processes] == [expected] * 4
            for each in processes:
                print(file=each.stdin)
        assert [each.wait(HANG_SECONDS) for each in processes] == [0] * 4
    finally:
        for each in processes:
            each.kill()
