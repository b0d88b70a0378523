"""Through stops and kills, an actor with a random object graph answers as plain Python does."""

import random

import pytest
from learners import call, error_of, kill_job
from random_actors import RandomActor
from sweeps import SEED, amount

from teson.replicated import save_checkpoint

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

MESHES = [{}, {"replicas": 2}, {}, {"shards": 2}]


@pytest.mark.parametrize("number", range(amount(2, 20)))
def test_25_stops_and_kills_change_no_answer(case, spawn, faults, number):
    seed = f"{SEED} {number}"
    print(f"seed {seed}")
    dice = random.Random(seed)
    plain = RandomActor(seed)
    actor = spawn(RandomActor, seed)
    for turn in range(25):
        for index in range(3):
            step = f"{seed} {turn} {index}"
            assert call(actor.step, step) == plain.step(step), step
            if dice.randrange(6) == 0:
                save_checkpoint(actor, "latest")
        assert call(actor.seen_by_closure) == plain.seen_by_closure(), (seed, turn)
        kind = dice.randrange(5)
        if kind == 0:
            assert "cannot be saved" in str(error_of(actor.spoil, turn)), (seed, turn)
        elif kind <= 2:
            kill_job(case)
        else:
            actor.stop().get()
            actor = spawn(RandomActor, seed, **dice.choice(MESHES))
    assert call(actor.step, "last") == plain.step("last") and faults.empty()
