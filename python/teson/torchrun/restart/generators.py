"""Seeds, reads and sets the global random generators of Python, NumPy and torch.

Only the libraries that the script has imported are used.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import marshal
import random
import sys
from collections.abc import Callable
from typing import Any

from teson.torchrun import sampling

States = dict[str, str]  # in hexadecimal digits, by the generator's name
TORCH = "torch"  # the CPU's generator, from which a DataLoader takes its order
_MARSHAL_VERSION = 2  # It is several times as fast as JSON, and equal values get equal bytes.


def seeders(key: str) -> dict[str, Callable[[Any], None]]:
    """Returns a function for each module, which seeds its generators from `key` after the import.

    They get different seeds, since all three would otherwise produce related numbers.
    """
    draw = random.Random(key)
    of_python, of_numpy, of_torch = (draw.getrandbits(63) for _ in range(3))

    def seed_torch(torch: Any) -> None:
        torch.default_generator.manual_seed(of_torch)
        torch.cuda.manual_seed_all(of_torch)

    return {
        "random": lambda module: module.seed(of_python),
        "numpy.random": lambda module: module.seed(divmod(of_numpy, 2**32)),
        "torch": seed_torch,
    }


def get_states() -> States:
    import torch

    states = {"random": marshal.dumps(random.getstate(), _MARSHAL_VERSION).hex()}
    states[TORCH] = sampling.bytes_of(torch.get_rng_state()).hex()
    if torch.cuda.is_initialized():
        states["cuda"] = sampling.bytes_of(torch.cuda.get_rng_state()).hex()
    if numpy := sys.modules.get("numpy.random"):
        states["numpy"] = marshal.dumps(_plain(numpy.get_state(False)), _MARSHAL_VERSION).hex()
    return states


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    return value.tolist() if hasattr(value, "tolist") else value


def set_states(states: States) -> None:
    import torch

    for name, text in states.items():
        if name == "random":
            random.setstate(marshal.loads(bytes.fromhex(text)))
        elif name == "numpy":
            import numpy

            numpy.random.set_state(marshal.loads(bytes.fromhex(text)))
        else:
            state = torch.frombuffer(bytearray.fromhex(text), dtype=torch.uint8)
            (torch if name == TORCH else torch.cuda).set_rng_state(state)


def differing(states: States, others: States) -> States:
    """Returns those of `states` that are not in `others`."""
    return dict(states.items() - others.items())
