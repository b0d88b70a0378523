"""Memory and descriptors stay flat over many calls. This process is the main program."""

import asyncio
import contextlib
import os
import pathlib
import tempfile

from harness import main
from probe import AsyncProbe, Probe

from teson.actor import ActorError, this_host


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


def a_million_calls(case):
    probe = this_host().spawn_procs().spawn("probe", Probe)

    def work():
        for number in range(10_000):
            assert probe.echo.call_one(number).get() == number

    assert_flat(probe, work, 100)


def awaits_errors_dropped_futures_and_short_lived_actors(case):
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


class Brief(AsyncProbe):
    def __cleanup__(self, error):
        pass


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["TESON_ACTOR_DIR"] = folder
        main(a_million_calls, awaits_errors_dropped_futures_and_short_lived_actors)
