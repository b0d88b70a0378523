"""Actors that misbehave on request."""

import asyncio
import ctypes
import os
import subprocess
import sys
import threading
import time

from teson.actor import Actor, concurrent_endpoint, endpoint, this_host

# A test's deadline is only there to end a hang.
LONG = 600


class Probe(Actor):
    def __init__(self, refuse=False):
        if refuse:
            raise KeyError("no thanks")
        self.notes = []

    @endpoint
    def echo(self, value=None):
        return value

    @endpoint
    def run(self, function, *args):
        return function(*args)

    @endpoint
    def pid(self):
        return os.getpid()

    @endpoint
    def variables(self):
        return set(os.environ)

    @endpoint
    def note(self, value):
        self.notes.append(value)

    @endpoint
    def noted(self):
        return self.notes

    @endpoint
    def misbehave(self, how):
        print(f"about to {how}")
        return {
            "raise": lambda: 1 / 0,
            "hang": lambda: time.sleep(3600),
            "hold the GIL": lambda: ctypes.PyDLL(None).sleep(3600),
            "exit": lambda: os._exit(3),
            "segfault": lambda: ctypes.string_at(0),
            "return a lock": lambda: {"f": threading.Lock()},
            "sys.exit": lambda: sys.exit("the device is lost"),
        }[how]()

    @endpoint
    def relay(self, other, name, *args):
        return getattr(other, name).call_one(*args).get()

    @endpoint
    def flood(self, other, count):
        for number in range(count):
            other.note.broadcast(number)
        return other.noted.call_one().get()

    @endpoint
    def bounce(self, other, size, go):
        """Exchanges bytes with `other` once the file `go` exists, and then removes the file."""
        print("ready to bounce")
        while not go.exists():
            time.sleep(0.01)
        data = os.urandom(size)
        assert other.echo.call_one(data).get() == data
        go.unlink()

    @endpoint
    def spawn_child(self):
        return this_host().spawn_procs().spawn("child", Probe)

    @endpoint
    def start_subprocess(self):
        return subprocess.Popen(["sleep", "3600"]).pid

    def __cleanup__(self, error):
        print(f"cleaned up {len(self.notes)} notes")


class Guardian(Probe):
    def __supervise__(self, failure):
        self.notes.append(failure)
        return True


class AsyncProbe(Probe):
    @endpoint
    async def sleep(self):
        await asyncio.sleep(3600)

    @concurrent_endpoint
    async def raise_after(self, seconds):
        await asyncio.sleep(seconds)
        raise OSError("too late")


class Brief(AsyncProbe):
    def __cleanup__(self, error):
        pass
