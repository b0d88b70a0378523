# ctest: parallel
"""Python models on the compiler's route. compiler_soak.py has all models, and more meshes."""

import os
import subprocess

import on_device
from harness import main
from on_compiler import (
    ZOO,
    assert_gradients_of_pytorch,
    assert_one_hash,
    job,
    one_step,
    route_of,
    sha_of,
)
from python_test import PACKAGE, PYTHON, needs_python


def the_export_refuses_rewrites_and_defers(case):
    needs_python()
    command = [PYTHON, ZOO.with_name("export_cases.py")]
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE)}
    subprocess.run(command, cwd=case.folder, env=environment, check=True)


def small_models_have_the_gradients_of_pytorch(case):
    runs = {name: one_step(case, name) for name in ("nanogpt", "Convolutional")}
    assert {route_of(run) for run in runs.values()} == {"compiler"}
    assert_gradients_of_pytorch(runs)


def lora_has_one_hash_alone_and_sharded_with_a_kill(case):
    assert_one_hash(case, "lora", apart=True)


def two_shards_of_the_test_device_have_the_gradient_of_pytorch(case):
    run = one_step(case, "llama", ["train.device=cuda"], shards=2, env=on_device.environment())
    assert route_of(run) == "compiler"
    assert_gradients_of_pytorch({"llama": run})


def a_resumed_run_keeps_its_route(case):
    sets = [*job("Changeable"), "optimizer.decay_steps=4"]
    first = case.train(sets=[*sets, "train.steps=3"])
    refused = case.train(sets=sets, env={"ZOO_BRANCHES": "1"}, status=2)
    assert 'is "compiler", but forward depends on the values' in refused.text(), refused.text()
    assert route_of(first) == "compiler"
    assert sha_of(case.train(sets=sets)) == sha_of(case.train("whole", sets=sets))
    eager = [each for each in sets if "train.route" not in each]
    case.train("eager", sets=[*eager, "train.steps=1"])
    refused = case.train("eager", sets=[*eager, "train.route=compiler"], status=2)
    assert "began without a route" in refused.text(), refused.text()


if __name__ == "__main__":
    main(
        the_export_refuses_rewrites_and_defers,
        small_models_have_the_gradients_of_pytorch,
        lora_has_one_hash_alone_and_sharded_with_a_kill,
        two_shards_of_the_test_device_have_the_gradient_of_pytorch,
        a_resumed_run_keeps_its_route,
    )
