# ctest: parallel
"""Python models on the compiler's route. compiler_soak.py has all models, and more meshes."""

from harness import main
from on_compiler import assert_gradients_of_pytorch, assert_one_hash, one_step, route_of


def three_models_have_the_gradients_of_pytorch(case):
    runs = {name: one_step(case, name) for name in ("nanogpt", "llama", "Convolutional")}
    assert {route_of(run) for run in runs.values()} == {"compiler"}
    assert_gradients_of_pytorch(runs)


def lora_has_one_hash_alone_and_sharded_with_a_kill(case):
    assert_one_hash(case, "lora", apart=True)


if __name__ == "__main__":
    main(
        three_models_have_the_gradients_of_pytorch, lora_has_one_hash_alone_and_sharded_with_a_kill
    )
