"""set_histories.py SET_LAYOUT_PY SEED: a restored set behaves as the set that was never saved.

It needs only the standard library, and so runs under any Python."""

import contextlib
import gc
import random
import runpy
import sys

set_layout = runpy.run_path(sys.argv[1])
arrange, layout_of = set_layout["arrange"], set_layout["layout_of"]
dice = random.Random(sys.argv[2])


def change(elements, seed):
    own = random.Random(seed)
    elements.update(
        own.choice([int, str])(own.randrange(999, 9999)) for _ in range(own.randrange(40))
    )
    elements.difference_update(own.sample(list(elements), len(elements) // own.choice([2, 9])))
    return [elements.pop() for _ in range(min(len(elements), own.randrange(3)))], list(elements)


def restored(elements):
    order = list(elements)
    copy = type(elements)(order)
    counts = list(map(sys.getrefcount, order))
    arrange(copy, order, layout_of(elements))
    assert counts == list(map(sys.getrefcount, order))
    return copy


assert set_layout["is_supported"](), sys.version
for _ in range(100):
    plain, saved = set(), set()
    for _ in range(10):
        saved, seed = restored(saved), dice.random()
        assert change(saved, seed) == change(plain, seed)
        if frozen := frozenset(iter(plain)):
            assert list(restored(frozen)) == list(frozen)

    # A damaged layout or order is refused or ignored, and leaves a sound set.
    slots, finger = layout_of(saved)
    damaged = bytearray(slots * dice.choice([1, 1, 2]))
    for _ in range(dice.randrange(4)):
        damaged[dice.randrange(len(damaged))] = dice.randrange(4)
    order = dice.choice([list(saved), list(saved)[::-1], dice.choices([*saved, 0], k=len(saved))])
    with contextlib.suppress(ValueError):
        arrange(saved, order, set_layout["Layout"](bytes(damaged), finger))
    assert saved == plain and all(each in saved for each in plain)
    gc.collect(0)
