"""Runs loops that build, share and change a random graph of objects, by seed.

`python generated_graphs.py FIRST COUNT` compares each, with three restarts, with plain `python`.
"""

import pathlib
import sys

from restarts import restarted, result_of

SCRIPT = """
import sys, zlib
sys.path.append({support!r})
import torch, teson
import random_actors
from random_actors import RandomGraph
random_actors.Key = int  # Outside kept state, an entry under an object is named as lost.
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
seed = {seed}
{making}
for n in job.steps(range(12)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
    print("RESULT", n, zlib.crc32(repr(graph.step(f"{seed} {{n}}")).encode()))
print("RESULT", graph.seen_by_closure())
"""
# Outside kept state, a restart may copy a tuple or a frozendict.
UNKEPT = """
put = random_actors.put
def put_unshared(holder, value, dice):
    value = dict(value) if type(value).__name__ == "frozendict" else value
    put(holder, [*value] if isinstance(value, (tuple, frozenset)) else value, dice)
random_actors.put = put_unshared
graph = RandomGraph(seed)
"""
KEPT = "job.keep(state=dict(graph=(graph := RandomGraph(seed))))"


def main(first, count):
    failed = []
    support = str(pathlib.Path(__file__).parents[2] / "support")
    for seed in range(first, first + count):
        script = pathlib.Path(f"{seed}.py").absolute()
        script.write_text(
            SCRIPT.format(support=support, seed=seed, making=[KEPT, UNKEPT][seed % 2])
        )
        expected = result_of(restarted([script], [], is_launched=False))
        said = restarted([script], [3, 6, 9])
        if not expected or result_of(said) != expected or "teson:" in said:
            print(f"seed {seed}:", *expected, said, sep="\n")
            failed.append(seed)
    sys.exit(f"these seeds differ: {failed}" if failed else 0)


main(*map(int, sys.argv[1:]))
