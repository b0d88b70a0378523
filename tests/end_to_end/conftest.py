"""Collects this folder's tests, which predate pytest: each file passes them to `harness.main`.

New tests go into the folder of their subject.
"""

import ast

import pytest

# The markers of the tests whose FILE.FUNCTION begins with one of the words.
MARKERS = [
    (
        pytest.mark.slow,
        """device_test evaluation_test faults_test health_test host_test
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
        python_test.a_model_that_guesses python_test.an_exception python_test.what_would_not""",
    ),
    (
        pytest.mark.cpu_torch,
        """evaluation_test faults_test many_hosts_test mistakes_test plan_test
        resume_test same_bits_test seen_test sick_machines_test weights_test""",
    ),
    # They compare the speeds of workers, or inject faults by the clock.
    (pytest.mark.alone, "soak. sick_machines_soak.a_slow_worker"),
]


# Stable tests of slow files, which only the soak runs.
SOAK = """device_test.a_deep_pass device_test.a_module_in_cpp device_test.a_wrong_kernel
device_test.every_stream device_test.packed_microbatches device_test.the_all_reduce
device_test.workers_that_share health_test.a_driver_that_hangs kubernetes_test.a_job_in_a_queue
kubernetes_test.a_namespace_admin kubernetes_test.the_controller_outlives
kubernetes_test.what_fails many_hosts_test.a_run_keeps many_hosts_test.a_sick_machine
many_hosts_test.certificates many_hosts_test.machines_need_not many_hosts_test.without_one
plan_test.workers_send python_test.a_function python_test.a_llama
python_test.a_model_that_guesses python_test.a_script_trains python_test.a_worker_that_hangs
python_test.what_a_module same_bits_test.a_graph_without same_bits_test.every_phase
same_bits_test.other_optimizers same_bits_test.three_kills same_bits_test.what_a_group_shares
slurm_test.a_corpus slurm_test.a_run_ slurm_test.an_allocation slurm_test.every_worker
slurm_test.nodes_need_not conversations_test. evaluation_test.a_stopped_evaluation
sick_machines_test.an_alarm sick_machines_test.a_job_that_no_host weights_test.a_run_goes_on"""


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
        whole_name = f"{self.path.stem}.{name}"
        is_soak = self.path.stem.endswith("soak") or whole_name.startswith(tuple(SOAK.split()))
        if is_soak:
            item.add_marker(pytest.mark.soak)
        for marker, words in MARKERS:
            is_named = whole_name.startswith(tuple(words.split()))
            if is_named and not (is_soak and marker.name == "slow"):
                item.add_marker(marker)
        return item


def pytest_pycollect_makemodule(module_path, parent):
    return HarnessModule.from_parent(parent, path=module_path)
