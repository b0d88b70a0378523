"""Restarts scripts in forks of one process, since importing torch takes longer than they do.

A file takes the place of the controller and its checkpoints; all the Python side is the real one.
"""

import ctypes
import gc
import os
import pathlib
import re
import runpy
import sys
import tempfile
import traceback
from unittest import mock

import torch._dynamo  # noqa: F401 (optimizers import it)

from teson.launch import current
from teson.launch.files import results
from teson.launch.integrations.imports import adapt_libraries
from teson.launch.runtime import process
from teson.launch.state.values import ValueReader, ValueWriter
from teson.launch.step.rounds import Workers

STATE = pathlib.Path("state")


class FileProcess:
    replayed_step, is_first_worker, started = None, True, 0
    is_following = has_peers = is_debugged = False
    shards = split_degree = 1

    def __init__(self):
        self.settings = {"run_dir": "run", "script.command": sys.argv, "cluster.shards": 1}
        self.pid, self.leader_listeners, self.end_listeners = os.getpid(), [], set()
        self.output = mock.MagicMock()
        results.current = results.Results("run", others_train=STATE.exists())


class FileWorkers(Workers):
    may_restart, sharding = True, None

    def __init__(self, stop, replicas):
        """It stops after step `stop`, or without saving after step -`stop`. It computes the items
        of all `replicas`, each as if no other had run here."""
        super().__init__()
        self.stop = stop
        self.replicas = replicas

    def join(self, script):
        self.script = script
        if not STATE.exists():
            return None
        step, _, data = STATE.read_bytes().partition(b"\n")
        self.step = int(step)

        def read(_, offset, address, size):
            ctypes.memmove(address, data[offset : offset + size], size)

        return ValueReader(read, [len(data)], self.device)

    def boundary(self, *_):
        if self.stop and self.step >= abs(self.stop):
            if self.stop > 0:
                state = ValueWriter(self.script.save(), "the state").to_bytes()
                STATE.write_bytes(b"%d\n" % self.step + state)
            print("STOPPED")
            end()


def end():
    sys.stdout.flush()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # torch reports the loader workers' ends.
    os.killpg(0, 9)


def session(folder, command, stop=0, is_launched=True, replicas=1):
    """Returns what the script prints."""
    with tempfile.TemporaryFile("w+") as output:
        sys.stdout.flush()
        gc.freeze()  # A collection in the fork would copy every page.
        if (pid := os.fork()) == 0:
            try:
                os.setpgid(0, 0)
                os.chdir(folder)
                os.dup2(output.fileno(), 1), os.dup2(output.fileno(), 2)
                sys.argv = list(map(str, command))
                sys.path.insert(0, os.path.dirname(sys.argv[0]))
                if is_launched:
                    os.makedirs("run", exist_ok=True)
                    process.current = FileProcess()
                    current.make_workers = lambda _: FileWorkers(stop, replicas)
                    adapt_libraries(0, is_sharded=False)
                runpy.run_path(sys.argv[0], run_name="__main__")
            except BaseException:
                traceback.print_exc()
            end()
        os.waitpid(pid, 0)
        output.seek(0)
        return output.read()


def restarted(command, stops, is_launched=True, replicas=1):
    """Runs the script to its end in a new folder, with a restart after each of these steps."""
    folder, text = tempfile.mkdtemp(dir="."), ""
    for stop in (*stops, 0):
        text += (said := session(folder, command, stop, is_launched, replicas))
        if "STOPPED" not in said:
            break
    return text


def result_of(text):
    return re.findall(r"^RESULT .*", text, re.M)
