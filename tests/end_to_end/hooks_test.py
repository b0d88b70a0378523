# ctest: parallel
"""Python modules that are sharded by module hooks. hooks_soak.py has more models and meshes."""

from harness import main
from on_hooks import ONE_STEP_OF_SGD, assert_gradient_of_pytorch, job, train


def a_tangled_model_has_the_gradient_of_pytorch_when_it_is_sharded(case):
    run = train(case, job("Tangled", shards=2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch("Tangled", run)


if __name__ == "__main__":
    main(a_tangled_model_has_the_gradient_of_pytorch_when_it_is_sharded)
