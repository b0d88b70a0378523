# ctest: parallel
"""Python modules that are sharded by module hooks. hooks_soak.py has more models and meshes."""

from harness import main
from on_hooks import ONE_STEP_OF_SGD, assert_gradient_of_pytorch, job, train


def a_tangled_model_has_the_gradient_of_pytorch_when_it_is_sharded(case):
    run = train(case, job("Tangled", shards=2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch("Tangled", run)


def gradients_go_to_the_all_reduce_during_an_eager_backward_pass(case):
    run = train(case, job("Reported", replicas=2) + ONE_STEP_OF_SGD)
    assert_gradient_of_pytorch("Reported", run)
    logs = "".join(path.read_text() for path in run.folder.glob("logs/*"))
    assert (
        "handed over: head.weight layers.1 layers.2 layers.3 unused.bias unused.weight\n" in logs
    ), logs


if __name__ == "__main__":
    main(
        a_tangled_model_has_the_gradient_of_pytorch_when_it_is_sharded,
        gradients_go_to_the_all_reduce_during_an_eager_backward_pass,
    )
