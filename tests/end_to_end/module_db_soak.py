"""Every module of PyTorch's module_db trains on the default route, as in a plain loop."""

import collections
import json
import subprocess

from checked_test import MODELS, PLAIN_SGD, job, run_python
from harness import Skip, main
from on_compiler import route_of
from python_test import PYTHON, needs_python

MODULES = MODELS.with_name("module_db_models.py")
ON_HOOKS = {
    # Some of their samples read a tensor's value: momentum=None, lengths, or checks of the input.
    *("BatchNorm1d", "BatchNorm2d", "BatchNorm3d", "CTCLoss", "GaussianNLLLoss"),
    *("Transformer", "TransformerEncoder"),
    "LinearCrossEntropyLoss",  # its chunked form is an autograd.Function
    *("RNN", "GRU", "LSTM"),  # they keep a list of their weights up to date in forward
}


def train_modules(case):
    """Returns each one's route. Those of one route are trained in one job."""
    needs_python()
    if subprocess.run([PYTHON, "-c", "import expecttest"], check=False).returncode != 0:
        raise Skip("module_db needs expecttest; `tools/setup --test-tools` installs it")
    run_python(case, MODULES, "choose")
    routes = json.loads((case.folder / "routes.json").read_text())
    counts = collections.Counter(routes.values())
    for route in counts:
        sets = [f"model.module={MODULES}:Together('{route}.pt')", f"data.function={MODULES}:batch"]
        sets += [*PLAIN_SGD, "optimizer.learning_rate=0.01", "train.steps=3", "batch.lanes=1"]
        assert route_of(case.train(route, sets=job("", *sets), seconds=600)) == route
        run_python(case, MODULES, "compare", route)
    print(f"    {dict(counts)}")
    return routes


def every_module_has_the_losses_and_weights_of_pytorch(case):
    routes = train_modules(case)
    on_hooks = {name for name, route in routes.items() if route == "hooks"}
    assert len(routes) > 100 and on_hooks <= ON_HOOKS, on_hooks - ON_HOOKS


if __name__ == "__main__":
    main(every_module_has_the_losses_and_weights_of_pytorch)
