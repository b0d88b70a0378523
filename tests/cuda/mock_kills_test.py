"""The jobs on mock GPUs that CI runs, each sharded and through a kill."""

import launching
import on_device
import pytest
from on_mock_gpus import LOOP, SHARDS, WAITING, environment, launch, plain_output

pytestmark = pytest.mark.slow


def test_a_sharded_loop_keeps_the_bits_of_plain_python(case):
    command, kills = [LOOP, "many"], ["kill:replica=0,step=2,phase=vote"]
    sets = [*WAITING, "cluster.audit_cost=1"]
    run = launch(case, "run", command, sets, replicas=2, inject=kills, options=SHARDS)
    expected = plain_output(command).splitlines()[0]
    assert expected in run.text() and "is back" in run.text(), run.text()


def test_a_built_in_model_keeps_its_bits(case):
    sets, env = [*on_device.SETS, *launching.PATIENT, "train.fused_kernels=false"], environment()
    alone = case.train("one", sets=sets + on_device.mesh(1, 1), env=env)
    kill = ["kill:replica=0,step=3"]
    run = case.train("four", sets=sets + on_device.mesh(2, 2), env=env, inject=kill)
    assert on_device.sha_of(run, failures=1) == on_device.sha_of(alone)
