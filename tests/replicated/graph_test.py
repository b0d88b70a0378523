"""An actor's attributes come back as they were. These tests save and load within one process."""

import collections
import logging
import os
import pickle
import random
import threading

import pytest
import torch
from random_actors import Box, RandomActor, describe
from sweeps import SEED

from teson.launch import Refusal
from teson.launch.graph import set_layout
from teson.launch.graph.digests import digest_of
from teson.launch.graph.writer import Unsavable
from teson.launch.serving.graph.originals import ActorOriginals
from teson.launch.serving.graph.reader import ActorReader
from teson.launch.serving.graph.writer import ActorWriter
from teson.launch.state.census import Census
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import ValueWriter, from_bytes

pytestmark = pytest.mark.one_process


def originals_of(actor):
    registry = StateRegistry()
    for name, value in vars(actor).items():
        if isinstance(value, torch.nn.Module):
            registry.add(name, value, is_initial=True)
    census = Census(lambda: {"self": actor} if registry.objects else {}, registry)
    census.update()
    return ActorOriginals(actor, registry, census)


def saved(originals):
    writer = ActorWriter(originals)
    writer.write_actor()
    return from_bytes(ValueWriter(writer.result(), "").to_bytes(), torch.device("cpu"))


def restarted(originals, actor, applies_edits=False):
    """Loads the state into a new actor. Returns its originals, and the edits that were named."""
    new = originals_of(actor)
    reader = ActorReader(saved(originals), new, applies_edits)
    reader.load()
    return new, reader.edits.phrases


def box(**attributes):
    made = Box()
    vars(made).update(attributes)
    return made


@pytest.mark.parametrize("number", range(20))
def test_random_graphs_equal_those_of_plain_python_through_25_restarts(number):
    seed = f"{SEED} {number}"
    plain = RandomActor(seed)
    originals = originals_of(RandomActor(seed))
    for turn in range(25):
        originals, edits = restarted(originals, RandomActor(seed), applies_edits=turn % 5 == 4)
        assert not edits, (seed, turn)
        assert originals.actor.step(f"{seed} {turn}") == plain.step(f"{seed} {turn}"), (seed, turn)
    assert originals.actor.seen_by_closure() == plain.seen_by_closure(), seed


def test_a_closure_sees_the_loaded_containers():
    def make():
        log, totals = [], torch.zeros(2)
        return box(log=log, totals=totals, read=lambda: (log, totals.tolist()))

    first = originals_of(make())
    first.actor.log.append(1)
    first.actor.totals[1] = 5
    assert restarted(first, make())[0].actor.read() == ([1], [0, 5])


def test_references_into_a_model_stay_references():
    def make():
        return box(model=torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)))

    first = originals_of(make())
    first.actor.layer = first.actor.model[1]
    first.actor.row = first.actor.model[0].weight.detach()[1]
    actor = restarted(first, make())[0].actor
    actor.model[0].weight.detach().fill_(7)
    assert actor.layer is actor.model[1] and actor.row.tolist() == [7, 7]


def test_an_object_with_a_state_dict_is_loaded_through_it():
    class Buffer:
        def __init__(self):
            self.items, self.lock = [], threading.Lock()

        def state_dict(self):
            return {"items": self.items}

        def load_state_dict(self, state):
            self.items.clear()
            self.items.extend(state["items"])

    first = originals_of(box(buffer=Buffer()))
    first.actor.buffer.items.append(3)
    assert restarted(first, box(buffer=Buffer()))[0].actor.buffer.items == [3]


def settings(reward, prompts, kl, weights):
    config = {"reward": reward, "seen": 0}
    return box(config=config, prompts=prompts, kl=kl, limit=kl, weights=torch.tensor(weights))


def test_an_edit_applies_only_if_accepted_and_only_where_no_call_has_written():
    first = originals_of(settings("exact", ["a"], 0.1, [1.0]))
    first.actor.config["seen"] += 1
    first.actor.limit = 7

    def edited():
        return settings("verify", ["a", "b"], 0.5, [2.0])

    kept, edits = restarted(first, edited())
    assert describe(kept.actor) == describe(first.actor)
    names = sorted(each.partition(" ")[0] for each in edits)
    assert names == ["self.config['reward']", "self.kl", "self.prompts", "self.weights"]

    # The values that were kept still count as the constructor's.
    actor = restarted(kept, edited(), applies_edits=True)[0].actor
    assert actor.config == {"reward": "verify", "seen": 1} and actor.limit == 7
    assert (actor.prompts, actor.kl, actor.weights.tolist()) == (["a", "b"], 0.5, [2.0])


def test_an_edit_drops_no_container_that_a_call_has_filled():
    first = originals_of(box(log=[], unused=[1]))
    first.actor.log.append(1)
    actor = restarted(first, box(new=2), applies_edits=True)[0].actor
    assert vars(actor) == {"log": [1], "new": 2}


def test_a_reference_to_what_an_edit_has_removed_is_refused():
    first = originals_of(box(graders=[lambda: 1]))
    first.actor.chosen = first.actor.graders[0]
    with pytest.raises(Refusal, match=r"self\.graders\[0\]"):
        restarted(first, box(graders=[]))


def test_secrets_of_the_environment_are_not_stored(monkeypatch):
    def make():
        return box(headers={"Authorization": f"Bearer {os.environ['A_KEY']}"})

    monkeypatch.setenv("A_KEY", "the-first-secret-key")
    first = originals_of(make())
    first.actor.client = box(key=os.environ["A_KEY"])
    state = saved(first)
    assert b"first-secret" not in state["pickle"]
    monkeypatch.setenv("A_KEY", "the-second-secret-key")
    second = originals_of(make())
    ActorReader(state, second, applies_edits=False).load()
    assert second.actor.client.key in second.actor.headers["Authorization"]
    assert second.actor.client.key == "the-second-secret-key"


@pytest.mark.parametrize(
    "make",
    [lambda: lambda: 0, lambda: os.system, threading.Lock, torch.nn.Tanh, lambda: iter([1])],
)
def test_what_a_restart_could_not_make_is_not_saved(make):
    first = originals_of(box())
    first.actor.deep = [{"in": collections.deque([make()])}]
    with pytest.raises(Unsavable):
        saved(first)


def test_an_untested_python_saves_only_the_sets_whose_order_it_can_rebuild(monkeypatch):
    monkeypatch.setattr(set_layout, "is_supported", lambda: False)
    first = originals_of(box())
    first.actor.prompts = {1, 2}
    assert list(restarted(first, box())[0].actor.prompts) == [1, 2]
    first.actor.prompts = set(range(99))
    for number in {*range(99)} - {7, 8}:
        first.actor.prompts.remove(number)
    with pytest.raises(Unsavable):
        saved(first)


def test_a_client_that_a_call_has_made_is_made_again():
    first = originals_of(box(logger=None))
    first.actor.logger = logging.getLogger("grader")
    assert restarted(first, box(logger=None))[0].actor.logger is None


def test_a_changed_pickle_calls_nothing():
    calls = []
    first = originals_of(box(function=lambda: calls.append(1)))
    name = pickle.dumps(("opaque", 0, (".function",)), 2)[2:-1]
    for data in (
        name + pickle.BINPERSID + pickle.EMPTY_TUPLE + pickle.REDUCE + pickle.STOP,
        pickle.dumps(os.getpid),
    ):
        with pytest.raises(ValueError, match="cannot load"):
            ActorReader(saved(first) | {"pickle": data}, first, applies_edits=False).load()
    assert not calls


def test_damage_gives_a_state_or_a_plain_error():
    """This is the fuzz test of the reader."""
    dice = random.Random(SEED)
    first = originals_of(RandomActor(SEED))
    first.actor.step(SEED, 60)
    state = saved(first)
    for _ in range(150):
        data = bytearray(state["pickle"])
        data[dice.randrange(len(data))] ^= 1 << dice.randrange(8)
        reader = ActorReader(
            state | {"pickle": bytes(data)}, originals_of(RandomActor(SEED)), False
        )
        try:
            reader.load()
        except (ValueError, Refusal):
            continue


def test_a_digest_keeps_floats_apart():
    answer = {"ids": torch.tensor([1, 2]), "seconds": 0.25, "prompts": {3, 4}}
    first = digest_of(answer)
    assert digest_of(dict(answer)) == first
    timed = digest_of(answer | {"seconds": 0.5})
    assert timed.exact == first.exact and timed.floats != first.floats
    for change in {"ids": torch.tensor([2, 1])}, {"prompts": {3, 5}}, {"name": None}:
        assert digest_of(answer | change).exact != first.exact
