"""The rule for the script's variables, within one process. The reference is an unbroken run."""

import collections
import itertools
import pickle
import threading
import time
from types import SimpleNamespace

import pytest

from teson.torchrun.restart.changes import Changes

pytestmark = pytest.mark.one_process

SAVED = 7  # An epoch has five steps.


class Model:
    """Stands for the hooks. A restart has the `moment` that the first attempt has recorded."""

    def __init__(self, moment=None, is_of_save=False):
        self._changes = Changes()
        self._state = threading.local()  # The search for variables does not enter it.
        self._state.moment = moment
        self._state.is_due = moment is not None
        self._state.is_of_save = is_of_save
        self._state.lost = []

    def __call__(self, step):
        state = self._state
        self._changes.look("model")
        if state.is_due:
            state.is_due = False
            outcome = self._changes.restore(state.moment, *[state.is_of_save] * 2)
            state.lost = outcome.lost + outcome.setups
        elif step == SAVED and not state.is_of_save:
            state.moment = pickle.loads(pickle.dumps(self._changes.read()))

    def save(self, step):
        if step == SAVED and self._state.is_of_save:
            self._state.moment = self._changes.read()


def run_and_restart(script, is_of_save):
    expected = script(first := Model(is_of_save=is_of_save), 0)
    result = script(second := Model(first._state.moment, is_of_save), SAVED)
    return expected, result, [path[-1] for path in second._state.lost]


def counts_from_its_resume(model, first):
    done, earlier, later, tokens = 0, list(range(first)), [], 0
    while first + done < 15:
        model(first + done)
        later.append(first + done)
        done += 1
        tokens += 3
        model.save(first + done)
    return earlier + later, tokens


def skips_batches(model, first):
    step, seen, sums = first, [], []
    for epoch in range(first // 5, 3):
        begin = step
        total = 0
        for index, batch in enumerate(itertools.islice(range(5), step % 5, None)):
            total += batch
            model(step)
            step = begin + index + 1
            seen.append((epoch, step))
            model.save(step)
        sums.append(total)
    return seen, sums


def shares_objects(model, first):
    latest = SimpleNamespace(step=0)
    kept, tables = [], collections.defaultdict(lambda: collections.Counter())
    alias = kept
    ring = [lambda: None]
    for step in range(first, 15):
        model(step)
        latest.step += 1
        kept.append(latest)
        tables[step % 2][step % 3] += 1
        ring[0] = threading.Lock()
        model.save(step + 1)
    return [each.step for each in alias], tables


def reads_clocks(model, first):
    began = last = time.monotonic()
    rate = tokens = 0
    for step in range(first, 15):
        model(step)
        assert last >= began
        last = time.monotonic()
        tokens += 2
        rate = tokens / (last - began)
        model.save(step + 1)
    return tokens, rate > 0


def writes_in_a_thread(model, first):
    def write(may_end):
        writer.has_begun.set()
        may_end.wait()
        writer.is_busy = False
        writer.written += 1

    writer = SimpleNamespace(is_busy=False, asked=0, written=0, has_begun=threading.Event())
    thread, may_end, waits = None, threading.Event(), 0
    for step in range(first, 15):
        model(step)
        may_end.set()
        if thread:
            thread.join()
        waits += writer.is_busy or writer.written < writer.asked
        writer.is_busy = True
        writer.asked += 1
        writer.has_begun.clear()
        (thread := threading.Thread(target=write, args=[may_end := threading.Event()])).start()
        writer.has_begun.wait()
        model.save(step + 1)
    may_end.set()
    thread.join()
    return waits


def sets_up_before_the_model(model, first):
    is_hooked = has_decayed = False
    rate, hooks = 1.0, threading.local()
    for step in range(first, 15):
        if step >= 3 and not is_hooked:
            hooks.count = 1
            is_hooked = True
        model(step)
        if step >= 4 and not has_decayed:
            print("decaying")
            rate *= 0.1
            has_decayed = True
        model.save(step + 1)
    return rate, vars(hooks)


@pytest.mark.parametrize("is_of_save", [False, True])
@pytest.mark.parametrize(
    "script",
    [
        counts_from_its_resume,
        skips_batches,
        shares_objects,
        reads_clocks,
        writes_in_a_thread,
        sets_up_before_the_model,
    ],
)
def test_a_restart_has_the_result_of_an_unbroken_run(script, is_of_save):
    expected, result, lost = run_and_restart(script, is_of_save)
    assert (result, lost) == (expected, [])


def forgets_its_epoch(model, _):
    for epoch in range(15):
        model(epoch)


def has_a_local_class(model, first):
    def make_row():
        class Row:
            pass

        return Row()

    rows = []
    for step in range(first, 15):
        model(step)
        rows.append(make_row())


def decays_before_the_model(model, first):
    rate = 1.0
    for step in range(first, 15):
        rate *= 0.9
        model(step)
        model.save(step + 1)


def unfreezes_after_the_model(model, first):
    is_unfrozen, weight = False, threading.local()
    for step in range(first, 15):
        model(step)
        if step >= 3 and not is_unfrozen:
            weight.requires_grad = True
            is_unfrozen = True


@pytest.mark.parametrize(
    ("script", "is_of_save", "name"),
    [
        (unfreezes_after_the_model, False, "is_unfrozen"),
        (forgets_its_epoch, False, "epoch"),
        (has_a_local_class, False, "rows"),
        (decays_before_the_model, True, "rate"),
    ],
)
def test_what_cannot_be_restored_is_named(script, is_of_save, name):
    assert run_and_restart(script, is_of_save)[2] == [name]
