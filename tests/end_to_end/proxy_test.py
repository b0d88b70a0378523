# ctest: parallel
"""The actor runtime over connections that misbehave: a proxy between an owner, its agents and its processes."""

import contextlib
import time

from harness import main, wait_until
from network import HEARTBEAT, NEVER, PATIENCE, Agent, Owner, all_at_once, nothing_is_left, wait_gone
from proxy import Proxy, cut_within, flipped, swapped, twice

# What is cut and cannot be resumed is given up.
WINDOW = 0.5


class Setting:
    """An owner, an agent that joins it through the proxy `agents`, and processes that attach through `procs`."""

    def __init__(self, owner, agents, procs, agent):
        self.owner, self.agents, self.procs, self.agent = owner, agents, procs, agent
        self.pids = []

    def spawn(self, count=2, heartbeat=HEARTBEAT):
        self.pids = self.owner.spawn(count, heartbeat)

    def silence(self, how, ways=("up", "down")):
        for proxy in (self.agents, self.procs):
            for way in ways:
                setattr(getattr(proxy, way), how, True)

    def undisturbed(self):
        """All is as it was, and works."""
        for rank in range(len(self.pids)):
            assert self.owner.value("add", rank, 1) == 2
        time.sleep(WINDOW + 2 * HEARTBEAT)
        assert not self.owner.has("host_lost") and not self.owner.has("exit"), self.owner.kept

    def heal(self):
        self.agents.heal()
        self.procs.heal()

    def lost(self):
        """Each process is told of by its name."""
        for rank, pid in enumerate(self.pids):
            told = self.owner.event("exit", rank=rank)
            names(told["error"], f"rank {rank} (pid {pid}, host '", "mesh 'workers'")

    def host_lost(self):
        told = self.owner.event("host_lost")
        names(told["error"], "host '", "pid ")

    def works_anew(self, joins_again=True):
        if joins_again:
            self.owner.join()
        assert not set(self.owner.spawn(2, HEARTBEAT)) & set(self.pids)
        assert not self.owner.has("host_lost") and not self.owner.has("exit"), self.owner.kept


@contextlib.contextmanager
def setting(case, host_heartbeat=HEARTBEAT, agent=True):
    mark = f"{case.folder}/{time.monotonic_ns()}"
    with Proxy() as agents, Proxy() as procs, Owner(mark, host_heartbeat) as owner:
        agents.target = procs.target = owner.ask("listen", "tcp:127.0.0.1:0", f"tcp:127.0.0.1:{procs.port}")["port"]
        with Agent(f"tcp:127.0.0.1:{agents.port}") if agent else contextlib.nullcontext() as joining:
            here = Setting(owner, agents, procs, joining)
            if agent:
                owner.join()
            yield here
            here.heal()
    nothing_is_left(mark)


def names(text, *parts):
    for part in parts:
        assert part in text, f"expected '{part}' in: {text}"


def a_cut_in_the_middle_of_a_message_loses_nothing(case):
    def cut(how, way):
        with setting(case) as here:
            here.spawn()
            here.procs.cut_how = how
            getattr(here.procs, way).change_next(cut_within, 2000)
            reply = here.owner.reply(here.owner.call("echo", 0, 500_000))
            assert reply.get("value") is True, reply
            here.undisturbed()

    all_at_once(cut, [(how, way) for how in ("fin", "rst") for way in ("up", "down")])


def cuts_while_messages_pass_lose_and_repeat_nothing(case):
    with setting(case) as here:
        here.spawn()
        for i in range(20):
            here.owner.ask("count", 100 * i, 100 * (i + 1))
            time.sleep(0.01 * (i % 4))
            here.procs.cut("rst" if i % 2 else "fin", sides=("client",) if i % 3 == 0 else ("client", "server"))
            # Every second cut may meet a handshake. More in a row could outlast WINDOW on a busy machine.
            if i % 2:
                assert [here.owner.value("counted", rank) for rank in range(2)] == [100 * (i + 1)] * 2
        here.undisturbed()


def an_agent_that_is_cut_goes_on(case):
    def cut(how, *sides):
        with setting(case) as here:
            here.spawn()
            here.agents.cut(how, sides)
            here.undisturbed()
            here.owner.ask("stop")
            assert not set(here.owner.spawn(2, HEARTBEAT)) & set(here.pids)

    all_at_once(cut, [("fin", "client", "server"), ("rst", "client", "server"), ("rst", "client")])


def an_agent_that_is_cut_off_comes_back(case):
    def cut(how):
        with setting(case, host_heartbeat=NEVER) as here:
            here.spawn(heartbeat=NEVER)
            waiting = here.owner.endless_call(1)
            here.agents.shut = True
            here.agents.cut(how)
            here.host_lost()
            here.lost()
            names(here.owner.reply(waiting)["error"], "rank 1", "the agent of host '")
            wait_gone(here.pids)
            here.heal()
            here.works_anew()

    all_at_once(cut, [("fin",), ("rst",)])


def the_ranks_of_a_host_come_back_with_its_agent(case):
    with setting(case, host_heartbeat=NEVER) as here:
        here.spawn(heartbeat=NEVER)
        here.owner.ask("supervise")
        here.agents.shut = True
        here.agents.cut("rst")
        here.host_lost()
        here.lost()
        here.heal()
        healed = time.monotonic()
        for rank in range(2):
            while "value" not in (reply := here.owner.reply(here.owner.call("add", rank, 1))):
                assert time.monotonic() < healed + PATIENCE, reply
                time.sleep(0.05)


def silence_is_an_end_and_what_was_cut_off_comes_back(case):
    def silence(how, *ways):
        with setting(case) as here:
            here.spawn()
            waiting = here.owner.endless_call(0)
            here.silence(how, ways)
            here.lost()
            here.host_lost()
            reply = here.owner.reply(waiting)
            names(reply["error"], "rank 0", "host '")
            assert reply["kind"] == "disconnected", reply
            wait_gone(here.pids)
            here.heal()
            here.works_anew()

    all_at_once(silence, [("dropped", "up", "down"), ("dropped", "up"), ("dropped", "down"), ("held", "up", "down")])


def a_process_is_lost_in_time_though_its_agent_cannot_be_asked(case):
    with setting(case, host_heartbeat=NEVER) as here:
        here.spawn()
        waiting = here.owner.endless_call(0)
        here.silence("held")
        here.lost()
        names(here.owner.reply(waiting)["error"], "rank 0", f"no sign of life for {2 * HEARTBEAT:.1f} s")
        assert not here.owner.has("host_lost")
        here.heal()
        wait_gone(here.pids)
        here.works_anew(joins_again=False)


def an_agent_that_comes_back_before_it_was_missed_takes_the_place_of_itself(case):
    with setting(case, host_heartbeat=NEVER) as here:
        here.spawn()
        here.agents.shut = True
        here.agents.cut("rst", sides=("client",))
        wait_gone(here.pids)  # the agent has given its owner up
        here.heal()
        here.host_lost()
        here.lost()
        here.works_anew()


def damage_is_noticed_and_repaired(case):
    def damage(change, way, size):
        with setting(case) as here:
            here.spawn()
            getattr(here.procs, way).change_next(change, size)
            if size > 1:
                reply = here.owner.reply(here.owner.call("echo", 0, 500_000))
                assert reply.get("value") is True, reply
            wait_until(lambda: here.procs.accepted > 2, PATIENCE, lambda: "the damaged connection was not replaced")
            here.undisturbed()

    # Large: the payload of a message. Small: a heartbeat, all of it header.
    for way in ("up", "down"):
        all_at_once(damage, [(flipped, way, 2000), (swapped, way, 2000), (twice, way, 2000), (flipped, way, 1),
                             (twice, way, 1)])


def nobody_waits_for_long_for_who_cannot_be_reached(case):
    def ends(verb, *words):
        with setting(case) as here:
            if verb == "stop":
                here.spawn()
            here.silence("held")
            answer = here.owner.ask(verb, *words)
            if verb == "spawn":
                names(answer["error"], "rank 0", "mesh 'workers'", "host '")

    all_at_once(ends, [("stop",), ("spawn", 2, 500)])


def a_damaged_handshake_is_tried_again(case):
    with setting(case, agent=False) as here:
        here.agents.up.change_next(flipped)
        with Agent(f"tcp:127.0.0.1:{here.agents.port}") as agent:
            here.owner.join()
            assert here.agents.accepted >= 2
            assert any("no owner yet" in line for line in agent.lines), agent.lines
            here.procs.up.change_next(flipped)
            here.spawn()
            assert here.procs.accepted >= 3, here.procs.accepted
            here.undisturbed()


def a_handshake_that_gets_no_answer_is_tried_again(case):
    with setting(case, agent=False) as here:
        here.silence("dropped")
        with Agent(f"tcp:127.0.0.1:{here.agents.port}"):
            wait_until(lambda: here.agents.accepted > 0, PATIENCE, lambda: "the agent has not connected")
            time.sleep(0.5)
            here.heal()
            here.owner.join()
            here.works_anew(joins_again=False)


def a_line_that_is_late_and_slow_kills_nobody(case):
    with setting(case) as here:
        here.spawn()
        for way in (here.procs.up, here.procs.down):
            way.delay, way.bytes_per_second = 0.05, 150_000 // HEARTBEAT
        began = time.monotonic()
        large = here.owner.call("echo", 0, 450_000)
        while time.monotonic() - began < 1:
            assert here.owner.value("add", 1, 1) == 2
        reply = here.owner.reply(large)
        assert reply.get("value") is True, reply
        took = time.monotonic() - began
        assert took > 5 * HEARTBEAT, f"{took:.1f} s: it was not slow"
        assert not here.owner.has("exit")


def a_silence_of_less_than_two_heartbeats_loses_and_repeats_nothing(case):
    with setting(case) as here:
        here.spawn()
        here.owner.ask("count", 0, 1000)
        here.silence("held")
        here.owner.ask("count", 1000, 2000)
        waiting = here.owner.call("add", 1, 1)
        time.sleep(1.5 * HEARTBEAT)
        here.heal()
        here.owner.ask("count", 2000, 3000)
        assert here.owner.reply(waiting)["value"] == 2
        for rank in range(2):
            assert here.owner.value("counted", rank) == 3000
        time.sleep(2 * HEARTBEAT)
        assert not here.owner.has("exit") and not here.owner.has("host_lost")


if __name__ == "__main__":
    main(a_cut_in_the_middle_of_a_message_loses_nothing, cuts_while_messages_pass_lose_and_repeat_nothing,
         an_agent_that_is_cut_goes_on, an_agent_that_is_cut_off_comes_back, the_ranks_of_a_host_come_back_with_its_agent,
         silence_is_an_end_and_what_was_cut_off_comes_back, a_process_is_lost_in_time_though_its_agent_cannot_be_asked,
         an_agent_that_comes_back_before_it_was_missed_takes_the_place_of_itself,
         damage_is_noticed_and_repaired,
         nobody_waits_for_long_for_who_cannot_be_reached, a_damaged_handshake_is_tried_again,
         a_handshake_that_gets_no_answer_is_tried_again,
         a_line_that_is_late_and_slow_kills_nobody, a_silence_of_less_than_two_heartbeats_loses_and_repeats_nothing)
