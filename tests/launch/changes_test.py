"""How changes are found, packed, undone and made on another worker. No worker runs here."""

import collections
import importlib
import itertools
import sys
import threading
import types

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.one_process]


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.fixture
def state(torch):
    """Returns the modules of teson.launch.state by name."""
    names = "census", "packing", "secrets", "values"
    modules = {name: importlib.import_module(f"teson.launch.state.{name}") for name in names}
    return types.SimpleNamespace(**modules)


def census_of(state, **roots):
    census = state.census.Census(roots.copy)
    census.update()
    return census


def changes_in(state, census):
    return state.census.differences_in(census.changed(is_thorough=True))


def pack(state, census, bytes_max=1000):
    packer = state.packing.Packer(census, bytes_max)
    for place, value in changes_in(state, census).items():
        packer.add(place, value)
    return packer


def by_name(values):
    return {holder.name(key): value for (holder, key), value in values.items()}


def test_packed_changes_are_made_on_another_worker(state):
    leader = types.SimpleNamespace(count=1, losses=[0.5], old=None)
    follower = types.SimpleNamespace(count=1, losses=[0.5], old=None)
    sender = census_of(state, meter=leader)
    receiver = census_of(state, meter=follower)
    leader.count = 2
    leader.losses.append(0.25)
    leader.alias = leader.losses
    del leader.old

    packer = pack(state, sender)
    assert by_name(packer.packed) == {
        "meter.count": 2,
        "meter.losses": ("appended", None, ("sequence", None, "list", [0.25])),
        "meter.alias": ("path", None, ("meter", "losses")),
        "meter.old": ("missing", None),
    }

    unpacker = state.packing.Unpacker(receiver)
    values = {}
    for (holder, key), packed in packer.packed.items():
        own = receiver.find(holder.path())
        values[own, key] = unpacker.entry(own, packed)
    state.census.assign_all(values)
    assert vars(follower) == {"count": 2, "losses": [0.5, 0.25], "alias": [0.5, 0.25]}
    assert follower.alias is follower.losses


def test_assigning_the_recorded_values_undoes_changes(state, torch):
    meter = types.SimpleNamespace(count=1, losses=[0.5], total=torch.zeros(2))
    census = census_of(state, meter=meter)
    meter.count = 2
    meter.losses.append(0.25)
    meter.total += 1
    meter.new = 3

    state.census.assign_all(state.census.recorded_at(changes_in(state, census)))
    assert list(vars(meter)) == ["count", "losses", "total"]
    assert (meter.count, meter.losses, meter.total.tolist()) == (1, [0.5], [0, 0])


def test_a_released_value_stays_in_place_but_leaves_the_record(state):
    meter = types.SimpleNamespace(logits=[1.0])
    census = census_of(state, meter=meter)
    holder = census.find(("meter",))
    census.unrecorded.add((holder, "logits"))
    census.release_values()
    assert meter.logits == [1.0]
    assert holder.get("logits") is None


def test_what_is_not_sent_has_a_reason_and_costs_nothing(state, torch):
    meter = types.SimpleNamespace(batches=iter([1, 2]))
    census = census_of(state, meter=meter)
    next(meter.batches)
    meter.large = torch.zeros(251)
    meter.mixed = [torch.zeros(200), itertools.count()]
    meter.lock = threading.Lock()
    meter.fitting = torch.zeros(250)

    packer = pack(state, census, bytes_max=1000)
    assert list(by_name(packer.packed)) == ["meter.fitting"]
    assert [key for _, key in packer.too_large] == ["large"]
    harmless = {"meter.mixed": False, "meter.lock": True, "meter.batches": False}
    assert by_name(packer.objects) == harmless
    assert not packer.private


def test_a_value_that_contains_itself_is_not_data(state):
    meter = types.SimpleNamespace()
    census = census_of(state, meter=meter)
    meter.tree = []
    meter.tree.append(meter.tree)
    packer = pack(state, census, bytes_max=sys.maxsize)
    assert by_name(packer.objects) == {"meter.tree": False}


def test_a_servers_token_makes_its_scope_private(state):
    client = types.SimpleNamespace()
    census = census_of(state, script=types.SimpleNamespace(client=client))
    client.token = state.secrets.note_response(lambda: b"FAKE" * 6).decode()
    client.expiry = 60

    packer = pack(state, census)
    assert by_name(packer.objects) == {"script.client.token": False}
    assert by_name(packer.packed) == {"script.client.expiry": 60}
    assert [scope.name() for scope in packer.private] == ["script.client"]


def test_entries_are_restored_into_the_scripts_containers(state):
    sums = collections.defaultdict(int, old=1)
    entries = {"sums": sums, "other": 1}
    state.values.restore_entries(entries, {"sums": {"loss": 2}, "new": 3})
    assert entries == {"sums": {"loss": 2}, "other": 1, "new": 3}
    assert entries["sums"] is sums


@pytest.mark.parametrize("size", [3, 5000])
def test_a_list_counts_as_appended_to_only_if_its_old_elements_are_unchanged(state, size):
    losses = [number / 7 for number in range(size)]
    holder = census_of(state, losses=losses).find(("losses",))
    losses += ["a", "b"]
    appended = holder.appended()
    assert appended.tail == ["a", "b"] and holder.size() == size

    appended.tail = ["c"]
    holder.assign("", appended)
    assert losses == [number / 7 for number in range(size)] + ["c"]
    losses[size - 1] = 0.0
    assert holder.appended() is None


def test_appends_merge_by_their_tails_unless_an_item_rewrites_the_list(state):
    appended = importlib.import_module("teson.launch.state.holders").Appended
    add_up = importlib.import_module("teson.launch.state.merging").add_up
    assert add_up([0], [appended([1]), appended([2, 3])]) == appended([1, 2, 3])
    assert add_up([0], [[5, 6], appended([1])]) == [5, 6, 1]
