# ctest: parallel
"""Expert parallelism, once for each way in. experts_soak.py has the rest."""

from harness import main
from on_experts import MODELS, job, launch
from on_hooks import ONE_STEP_OF_SGD, assert_gradient_of_pytorch, train


def a_job_has_the_gradient_of_transformers(case):
    run = train(case, job("gpt_oss", 2, 2) + ONE_STEP_OF_SGD)
    assert_gradient_of_pytorch("gpt_oss", run, models=MODELS)


def a_script_has_the_gradient_of_transformers(case):
    name = "mixtral+compared"
    run = launch(case, [name], 2, 2, env={"STEPS": "1"})
    assert run.results[name]["error"] < 1e-5, run.results
    assert run.traffic[name]["answers"] > 0 == run.traffic[name]["gathers"], run.traffic


main(a_job_has_the_gradient_of_transformers, a_script_has_the_gradient_of_transformers)
