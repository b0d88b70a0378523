"""How much of a long sweep runs. `make soak` prints its seed and sets the variables below."""

import os
import random

SEED = int(os.environ.get("TESON_TEST_SEED", random.randrange(10**6)))
# Without a seed, as under plain pytest, every case can be named and run.
IS_WHOLE = os.environ.get("TESON_TEST_ALL") == "1" or "TESON_TEST_SEED" not in os.environ


def sample(cases, count):
    """Returns so many of the cases, in their order. Consecutive seeds take turns through all."""
    cases = list(cases)
    if IS_WHOLE:
        return cases
    turns = random.Random(0).sample(range(len(cases)), len(cases))
    chosen = {turns[(SEED * count + offset) % len(cases)] for offset in range(count)}
    return [cases[index] for index in sorted(chosen)]


def amount(sampled, whole):
    """The number of random seeds or faults to try."""
    return whole if IS_WHOLE else sampled
