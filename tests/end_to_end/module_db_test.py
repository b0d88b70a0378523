# ctest: parallel
"""Modules of PyTorch's module_db train as in a plain loop. module_db_soak.py has all of them."""

import collections
import json
import subprocess

from checked_test import MODELS, PLAIN_SGD, job, run_python
from harness import Skip, main
from on_compiler import route_of
from python_test import PYTHON, needs_python

MODULES = MODELS.with_name("module_db_models.py")


def train_modules(case, *names):
    """Returns each one's route. Those of one route are trained in one job."""
    needs_python()
    if subprocess.run([PYTHON, "-c", "import expecttest"], check=False).returncode != 0:
        raise Skip("module_db needs expecttest; `tools/setup --test-tools` installs it")
    run_python(case, MODULES, "choose", *names)
    routes = json.loads((case.folder / "routes.json").read_text())
    counts = collections.Counter(routes.values())
    for route in counts:
        sets = [f"model.module={MODULES}:Together('{route}.pt')", f"data.function={MODULES}:batch"]
        sets += [*PLAIN_SGD, "optimizer.learning_rate=0.01", "train.steps=3", "batch.lanes=1"]
        assert route_of(case.train(route, sets=job("", *sets), seconds=600)) == route
        run_python(case, MODULES, "compare", route)
    print(f"    {dict(counts)}")
    return routes


def losses_that_reduce_in_their_result_and_a_lazy_module_are_compiled(case):
    names = ("HuberLoss", "BCELoss", "LazyConvTranspose1d")
    assert train_modules(case, *names) == dict.fromkeys(names, "compiler")


if __name__ == "__main__":
    main(losses_that_reduce_in_their_result_and_a_lazy_module_are_compiled)
