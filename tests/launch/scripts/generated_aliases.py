"""Writes loops that share and reassign objects in and around kept state, by seed.

`python generated_aliases.py FIRST COUNT` compares each, with two restarts, with plain `python`.
"""

import pathlib
import random
import sys

from restarts import restarted, result_of

SCRIPT = """
import types, numpy, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
def new(value): return {}
def change(x): {}
a, b, c = new(1), new(2), new(3)
kept = dict(p={}, q={}, r=[new(5), {}])
other = types.SimpleNamespace(p={}, q={})
job.keep(weight=weight, kept=kept)
for n in job.steps(range(8)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
"""
PLACES = "a b kept['p'] kept['q'] kept['r'][0] kept['r'][1] other.p other.q".split()
KINDS = [
    ("[value]", "x.append(n)"),
    ("dict(v=[value])", "x['v'].append(n)"),
    ("torch.tensor([value])", "x += 10"),
    ("numpy.array([value])", "x += 10"),
    ("{value}", "x.add(n + 10)"),
]
ASSIGNMENTS = ["{0} = {1}", "{0} = new(9)", "{0}, {1} = {1}, {0}", "{0} = {1} = new(4)"]


def generate(seed):
    choice = random.Random(seed)
    values = choice.choices(["a", "b", "c", "new(7)", "new(8)"], k=5)
    text = SCRIPT.format(*KINDS[seed % len(KINDS)], *values)
    for _ in range(3):
        assignment = choice.choice(ASSIGNMENTS).format(*choice.sample(PLACES, 2))
        text += f"    if n == {choice.randrange(5)}: {assignment}\n"
    text += "".join(f"    change({place})\n" for place in choice.sample(PLACES, 3))
    places = ", ".join(PLACES)
    return f"{text}print('RESULT', [sorted(x) if type(x) is set else x for x in (c, {places})])"


def main(first, count):
    failed = []
    for seed in range(first, first + count):
        script = pathlib.Path(f"{seed}.py").absolute()
        script.write_text(generate(seed))
        expected = result_of(restarted([script], [], is_launched=False))
        said = restarted([script], [3, 6])
        if not expected or result_of(said) != expected or "teson:" in said:
            print(f"seed {seed}:", *expected, said, sep="\n")
            failed.append(seed)
    sys.exit(f"these seeds differ: {failed}" if failed else 0)


main(*map(int, sys.argv[1:]))
