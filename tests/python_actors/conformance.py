"""Prints what the API does, on the system named by ACTORS: teson or monarch.

conformance.txt is the output of torchmonarch 0.7.0.
"""

import asyncio
import os
import time

if os.environ.get("ACTORS") == "monarch":
    import monarch.actor as api
else:
    import teson.actor as api


class Counter(api.Actor):
    def __init__(self, start):
        self.value = start + api.current_rank().rank

    @api.endpoint
    def add(self, amount=0):
        self.value += amount
        return self.value

    @api.endpoint
    def where(self):
        rank, own = api.current_rank(), api.context().actor_instance.rank
        return rank.rank, dict(rank), api.current_size(), str(rank), own.rank

    @api.endpoint
    def ask(self, others):
        return others.slice(**api.current_rank()).add.call_one().get()

    @api.endpoint
    def fail(self):
        raise ValueError("on purpose")


class Sleeper(api.Actor):
    def __init__(self):
        self.order = []

    @api.endpoint
    async def serial(self, name):
        self.order.append(f"{name} begins")
        await asyncio.sleep(0.05)
        self.order.append(f"{name} ends")
        return list(self.order)

    @api.concurrent_endpoint
    async def wait_for(self, word):
        while word not in self.order:
            await asyncio.sleep(0.01)
        return word


class Supervisor(api.Actor):
    def __init__(self, procs):
        self.failures = []
        self.child = procs.spawn("child", Counter, 0)

    @api.endpoint
    async def break_child(self):
        self.child.fail.broadcast()
        end = time.monotonic() + 60
        while not self.failures and time.monotonic() < end:
            await asyncio.sleep(0.01)
        return self.failures

    def __supervise__(self, failure):
        self.failures.append(("child" in failure.mesh_name, "on purpose" in failure.report()))
        return True


def error_of(function):
    try:
        function()
    except Exception as error:
        return error


async def with_await(procs, counters):
    print("await", list((await counters.add.call()).values()))
    print("await stream", sorted([await reply for reply in counters.add.stream()]))
    sleeper = procs.spawn("sleeper", Sleeper)
    waiting = sleeper.wait_for.call_one("b ends")
    print("order", await asyncio.gather(*map(sleeper.serial.call_one, "ab"), waiting))


def main():
    print("this_host", api.this_host().sizes, "this_proc", api.this_proc().sizes)
    print("local", api.this_proc().spawn("local", Counter, start=7).add.call_one(1).get())
    procs = api.this_host().spawn_procs(per_host={"rows": 2, "gpus": 2})
    counters = procs.spawn("counters", Counter, 10)
    print("shape", counters.sizes, counters.size(), counters.size("gpus"), len(counters))
    counters.add.broadcast(100)
    counters.slice(gpus=1).add.broadcast(amount=1000)
    values = counters.add.call().get()
    print("call", [(dict(point), value) for point, value in values])
    print("item", values.item(rows=1, gpus=0), list(values.slice(gpus=1).values()))
    for part in ({}, {"gpus": 1}, {"rows": slice(1, 2)}, {"rows": 1, "gpus": 0}):
        print("where", part, list(counters.slice(**part).where.call().get().values()))
    print("choose", counters.where.choose().get()[2])
    print("stream", sorted(reply.get() for reply in counters.add.stream()))
    print("mesh", list(procs.spawn("others", Counter, 0).ask.call(counters).get().values()))
    row = procs.slice(rows=1).spawn("row", Counter, 0)
    print("spawn on a slice", list(row.where.call().get().values()))
    error = error_of(lambda: counters.fail.call().get())
    print("error", type(error).__name__, repr(error.exception), "in fail" in str(error))
    print("call_one", type(error_of(lambda: counters.add.call_one().get())).__name__)
    for part in ({"gpus": 2}, {"nothing": 0}):
        print("slice", part, type(error_of(lambda part=part: counters.slice(**part))).__name__)
    first, last = procs.slice(rows=0, gpus=0), procs.slice(rows=1, gpus=1)
    asyncio.run(with_await(first, counters))
    print("supervise", first.spawn("supervisor", Supervisor, last).break_child.call_one().get())
    procs.stop().get()


if __name__ == "__main__":
    main()
