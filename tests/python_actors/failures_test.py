"""Calls, failures and supervision. This process is the main program."""

import asyncio
import concurrent.futures
import os
import queue
import signal
from unittest import mock

import pytest
from actor_programs import raised
from harness import wait_until
from probe import LONG, AsyncProbe, Guardian, Probe

import teson.actor
from teson.actor import ActorError, SupervisionError, this_host, this_proc

pytestmark = [pytest.mark.one_process, pytest.mark.usefixtures("main_program")]

failures = queue.SimpleQueue()


@pytest.fixture(autouse=True)
def record_failures(monkeypatch):
    monkeypatch.setattr(teson.actor, "unhandled_fault_hook", failures.put)


def spawn(count, cls=Probe):
    mesh = this_host().spawn_procs({"n": count}).spawn("probes", cls)
    return mesh, *(mesh.slice(n=rank) for rank in range(count))


def pid_of(mesh):
    return mesh.pid.call_one().get(LONG)


def fails(cls, future, *parts):
    return raised(cls, lambda: future.get(LONG), *parts)


def reported(mesh, rank, part):
    failure = failures.get(timeout=LONG)
    assert (failure.mesh, failure.rank) == (mesh, rank) and part in failure.report(), failure


def ends(pid):
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"), 30, lambda: f"{pid} lives on")


def test_an_exception_reaches_the_caller_or_else_the_owner():
    for cls in (Probe, AsyncProbe):
        probe = this_proc().spawn("probe", cls)
        error = fails(ActorError, probe.misbehave.call("raise"), "probe.py", "1 / 0")
        assert type(error.exception) is ZeroDivisionError
        fails(ActorError, probe.misbehave.call("return a lock"), "cannot send the result", "lock")
        assert probe.echo.call_one(5).get(LONG) == 5
        probe.misbehave.broadcast("raise")
        reported(probe, 0, "1 / 0")
        fails(SupervisionError, probe.echo.call(), "1 / 0")
        refusing = this_proc().spawn("refusing", cls, refuse=True)
        fails(SupervisionError, refusing.echo.call(), "no thanks")
        reported(refusing, 0, "no thanks")


def test_sys_exit_in_a_call_ends_the_actor_and_tells_its_owner():
    for cls in (Probe, AsyncProbe):
        probe = this_proc().spawn("probe", cls)
        fails(SupervisionError, probe.misbehave.call("sys.exit"), "the device is lost")
        reported(probe, 0, "the device is lost")
        fails(SupervisionError, probe.echo.call())


def test_an_actor_that_fails_refuses_its_unanswered_ports():
    class Late(Probe):
        @teson.actor.endpoint(explicit_response_port=True)
        def hold(self, port, divisor):
            self.notes.append((port, 1 / divisor))

    late = this_proc().spawn("late", Late)
    for future in (late.hold.call_one(1), late.hold.call_one(0)):
        fails(SupervisionError, future, "ZeroDivisionError")
    reported(late, 0, "ZeroDivisionError")


def test_a_crash_fails_its_calls_and_spares_other_procs():
    mesh, first, second, third, survivor = spawn(4)
    fails(SupervisionError, first.misbehave.call("exit"), "code 3", "about to exit")
    reported(mesh, 0, "code 3")
    fails(SupervisionError, second.misbehave.call("segfault"), "SIGSEGV")
    reported(mesh, 1, "probe.py")
    error = fails(ActorError, survivor.relay.call(third, "misbehave", "exit"))
    assert type(error.exception) is SupervisionError
    reported(mesh, 2, "code 3")
    fails(ActorError, survivor.relay.call(first, "echo"), "code 3")
    fails(SupervisionError, mesh.echo.call())
    raised(SupervisionError, lambda: mesh.note.broadcast("still sent"))
    assert survivor.noted.call_one().get(LONG) == ["still sent"]


def test_a_hang_costs_the_caller_its_timeout():
    mesh, first, second, survivor = spawn(3)
    pids = mesh.pid.call().get(LONG).values()
    hung = [first.misbehave.call("hang"), second.misbehave.call("hold the GIL")]
    everybody = mesh.echo.call()
    assert next(mesh.pid.stream()).get(LONG) == pids[2] == pid_of(survivor)
    raised(TimeoutError, lambda: everybody.get(0.05), "ranks [0, 1]")
    raised(asyncio.TimeoutError, lambda: asyncio.run(asyncio.wait_for(hung[0], 0.05)))
    for rank, future in enumerate(hung):
        os.kill(pids[rank], signal.SIGKILL)
        fails(SupervisionError, future, "SIGKILL")
        fails(SupervisionError, everybody)
        reported(mesh, rank, "SIGKILL")


def test_a_failure_climbs_until_it_is_handled():
    guardian, _ = spawn(1, Guardian)
    child = guardian.spawn_child.call_one().get(LONG)
    killed, sibling = (pid_of(child.spawn_child.call_one().get(LONG)) for _ in range(2))
    os.kill(killed, signal.SIGKILL)
    wait_until(lambda: guardian.noted.call_one().get(LONG), 30, lambda: "nobody was told")
    (failure,) = guardian.noted.call_one().get(LONG)
    assert failure.mesh == child and f"pid {killed}" in failure.report(), failure
    ends(sibling)
    assert failures.empty()


def test_an_async_actor_fails_while_it_awaits():
    for cause in ("SIGKILL", "too late"):
        probe = this_proc().spawn("probe", AsyncProbe)
        child = pid_of(probe.spawn_child.call_one().get(LONG))
        probe.raise_after.broadcast(0.05 if cause == "too late" else 3600)
        asleep = probe.sleep.call()
        if cause == "SIGKILL":
            os.kill(child, signal.SIGKILL)
        fails(SupervisionError, asleep, cause)
        reported(probe, 0, cause)
        ends(child)


def test_stopping_is_no_failure_and_ends_what_was_spawned():
    procs = this_host().spawn_procs()
    stopped, other = procs.spawn("stopped", AsyncProbe), procs.spawn("other", Probe)
    child = pid_of(stopped.spawn_child.call_one().get(LONG))
    waiting, before = stopped.raise_after.call(3600), stopped.echo.call_one(1)
    stopped.stop().get(LONG)
    assert before.get(LONG) == 1
    fails(SupervisionError, waiting)
    fails(SupervisionError, stopped.echo.call(), "stopped")
    ends(child)
    pid = pid_of(other)
    for _ in range(2):
        procs.stop().get(LONG)
    assert not os.path.exists(f"/proc/{pid}") and failures.empty()
    fails(SupervisionError, other.echo.call())


def test_an_actor_may_stop_itself():
    probe = this_proc().spawn("probe", Probe)
    child = pid_of(probe.spawn_child.call_one().get(LONG))
    probe.run.call(lambda: teson.actor.context().actor_instance.stop("done")).get(LONG)
    ends(child)
    fails(SupervisionError, probe.echo.call(), "stopped")
    assert failures.empty()


def test_messages_keep_their_order_and_replies_find_their_callers():
    _, sender, receiver = spawn(2)
    numbers = list(range(2000))
    assert sender.flood.call_one(receiver, len(numbers)).get(LONG) == numbers

    async def gathered():
        return await asyncio.wait_for(asyncio.gather(*map(receiver.echo.call_one, numbers)), LONG)

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        blocking = pool.map(lambda number: receiver.echo.call_one(number).get(LONG), numbers)
        assert asyncio.run(gathered()) == list(blocking) == numbers


def test_procs_call_each_other_in_both_directions():
    procs = this_host().spawn_procs({"n": 3})
    callers, callees = procs.spawn("callers", Probe), procs.spawn("callees", Probe)
    for rank, pid in enumerate(callees.pid.call().get(LONG).values()):
        assert callers.relay.call(callees.slice(n=rank), "pid").get(LONG).values() == [pid] * 3


def test_an_interrupt_does_not_lose_the_reply():
    future = this_proc().spawn("probe", Probe).echo.call_one(7)
    with mock.patch("teson.actor.future.Replies._decode", side_effect=KeyboardInterrupt):
        fails(KeyboardInterrupt, future)
    assert future.get(LONG) == 7


def test_a_procs_environment_keeps_no_ticket():
    names = spawn(1)[0].variables.call_one().get(LONG)
    assert "TESON_ACTOR_DIR" in names and not names & {"TESON_PROC", "TESON_ACTOR_SECRET"}


def test_mistakes_name_their_remedy():
    probe = this_proc().spawn("probe", Probe)
    raised(TypeError, lambda: this_proc().spawn("a", dict), "subclass of teson.actor.Actor")
    raised(TypeError, lambda: this_proc().spawn("a", Probe, failures), "Probe with", "SimpleQueue")
    raised(TypeError, probe.echo, "probe.echo.call")
    raised(AttributeError, lambda: probe.notes, "no @endpoint 'notes'")
    raised(ValueError, lambda: this_host().spawn_procs({"n": 0}), "per_host")
    raised(ValueError, lambda: this_host().spawn_procs(name="../a"), "name")
