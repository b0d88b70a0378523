"""Memory and descriptors stay flat over many calls. This process is the main program."""

import asyncio
import contextlib
import os
import pathlib

import pytest
from probe import AsyncProbe, Brief, Probe

from teson.actor import ActorError, this_host

pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("main_program")]


def usage(pid):
    pages = int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGESIZE"), len(os.listdir(f"/proc/{pid}/fd"))


def assert_flat(probe, work, rounds):
    pids = os.getpid(), probe.pid.call_one().get()
    work()
    before = list(map(usage, pids))
    for _ in range(rounds):
        work()
    after = list(map(usage, pids))
    print(f"resident bytes and descriptors of caller and callee: {before} -> {after}")
    for old, new in zip(before, after):
        assert new[0] - old[0] < 1 << 20 and new[1] - old[1] < 3


def test_a_million_calls():
    probe = this_host().spawn_procs().spawn("probe", Probe)

    def work():
        for number in range(10_000):
            assert probe.echo.call_one(number).get() == number

    assert_flat(probe, work, 100)


def test_awaits_errors_dropped_futures_and_short_lived_actors():
    procs = this_host().spawn_procs()
    probe = procs.spawn("probe", AsyncProbe)

    async def work():
        for _ in range(100):
            await procs.spawn("brief", Brief).stop()
        for _ in range(2000):
            probe.echo.call("dropped")
            with contextlib.suppress(ActorError):
                await probe.echo.call("too", "many")

    assert_flat(probe, lambda: asyncio.run(work()), 10)
