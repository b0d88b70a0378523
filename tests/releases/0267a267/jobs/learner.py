"""learner.py plain|store|resume: makes twelve rounds of calls to a learner with varied state.

`store` stops the actor after round 4, and kills it after round 8. `resume` makes the rest."""

import collections
import dataclasses
import json
import os
import pathlib
import random
import signal
import sys

import exact
import torch

import teson
from teson.actor import Actor, ActorError, endpoint, this_host


@dataclasses.dataclass
class Episode:
    first_row: int
    reward: float


class Tally:
    def __init__(self):
        self.total = 0


class Learner(Actor):
    def __init__(self, shift):
        self.job = teson.join()
        self.policy = exact.Model()
        self.optimizer = exact.optimizer_for(self.policy)
        self.shift = shift
        self.episodes = []
        self.recent = collections.deque(maxlen=3)
        self.rewards = Tally()
        self.visits = None
        self.by_parity = None
        self.dice = random.Random(0)
        self.tickets = iter(range(100, 1000))
        self.counts = torch.zeros(2)

    @endpoint
    def add(self, episode):
        ticket = next(self.tickets)
        self.episodes.append(episode)
        self.recent.append((ticket, self.dice.randrange(100), self.job.once(lambda: ticket * 2)))
        self.rewards.total += episode.reward
        self.visits = self.visits or Tally()
        self.visits.total += 1
        self.by_parity = self.by_parity or collections.defaultdict(list)
        self.by_parity[ticket % 2].append(ticket)
        self.counts[ticket % 2] += 1
        if episode.first_row == 6:
            raise ValueError("the caller gets this error")

    @endpoint
    def update(self):
        items = [exact.ROWS[each.first_row :][:4] + self.shift for each in self.episodes[-2:]]
        self.job.accumulate(lambda rows: self.policy(rows)["loss"].backward(), items)
        self.optimizer.step()
        self.optimizer.zero_grad()

    @endpoint(read_only=True)
    def state(self):
        return {
            "weight": self.policy.weight.tolist(),
            "episodes": [each.reward for each in self.episodes],
            "recent": list(self.recent),
            "totals": [self.rewards.total, self.visits.total],
            "by_parity": dict(self.by_parity),
            "counts": self.counts.tolist(),
        }

    @endpoint(read_only=True)
    def processes(self):
        return os.getppid(), os.getpid()


def call(learner, name, *arguments):
    method = getattr(learner, name)
    return method(*arguments) if type(learner) is Learner else method.call_one(*arguments).get()


def play(learner, rounds):
    for number in rounds:
        try:
            call(learner, "add", Episode(number, number / 4))
        except (ValueError, ActorError):
            assert number == 6
        call(learner, "update")


def spawn():
    sets = "cluster.heartbeat_ms=1000", "train.device=cpu", "checkpoint.interval=off"
    options = [f"--set={each}" for each in sets]
    return this_host().spawn_replicated(
        "learner", Learner, 1, run_dir="runs/learner", options=options
    )


def main(task):
    learner = Learner(1) if task == "plain" else spawn()
    if task == "store":
        play(learner, range(4))
        learner.stop().get()
        learner = spawn()
        play(learner, range(4, 8))
        for pid in *call(learner, "processes"), os.getpid():
            os.kill(pid, signal.SIGKILL)
    play(learner, range(12) if task == "plain" else range(8, 12))
    pathlib.Path("result.json").write_text(json.dumps(call(learner, "state")))
    if task == "resume":
        learner.stop().get()


if __name__ == "__main__":
    main(sys.argv[1])
