"""Collects this folder's tests, which predate pytest: each file passes them to `harness.main`.

New tests go into the folder of their subject.
"""

import ast

import pytest

# The markers of the tests whose FILE.FUNCTION begins with one of the words.
MARKERS = [
    (
        pytest.mark.slow,
        """conversations_test device_test evaluation_test faults_test health_test host_test
        kubernetes_test many_hosts_test mistakes_test own_module_test partition_test plan_test
        proxy_test python_test resume_test same_bits_test sick_machines_test slurm_test
        weights_test""",
    ),
    (
        pytest.mark.waits,
        "kubernetes_soak slurm_soak sick_machines_soak.the_worker_that_hangs",
    ),
    (
        pytest.mark.forks("torch"),
        """python_test.state_that_forward python_test.what_a_module python_test.a_function
        python_test.a_model_that_guesses""",
    ),
    # They compare the speeds of workers, or inject faults by the clock.
    (pytest.mark.alone, "soak. sick_machines_soak.a_slow_worker"),
]


class HarnessModule(pytest.Module):
    def collect(self):
        for node in ast.walk(ast.parse(self.path.read_bytes())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in ("main", "harness.main"):
                yield from (self.item(argument.id) for argument in node.args)

    def item(self, name):
        test = getattr(self.obj, name)

        def run(case):  # A test may give its parameter any name.
            __tracebackhide__ = True
            test(case)

        run.place_as = test
        item = pytest.Function.from_parent(self, name=name, callobj=run)
        if self.path.stem.endswith("soak"):
            item.add_marker(pytest.mark.soak)
        for marker, words in MARKERS:
            if f"{self.path.stem}.{name}".startswith(tuple(words.split())):
                item.add_marker(marker)
        return item


def pytest_pycollect_makemodule(module_path, parent):
    return HarnessModule.from_parent(parent, path=module_path)
