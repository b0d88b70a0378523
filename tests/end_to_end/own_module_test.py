# ctest: parallel
"""A model of one's own in C++: examples/own_model.cpp."""

import harness
from harness import Skip, main


def a_module_in_cpp_survives_a_kill(case):
    program = harness.TESON.absolute().with_name("example_own_model")
    if not program.exists():
        raise Skip(f"no {program}")
    sets = [f"model.module={program}", "train.steps=30", "batch.sequences=2"]
    plain = case.train("plain", sets=sets + ["cluster.replicas=1"]).summary()
    killed = case.train("killed", sets=sets, inject=["kill:replica=1,step=10"]).summary()
    assert plain["weights_sha256"] == killed["weights_sha256"], (plain, killed)
    for share, recompute in (("update", "selective"), ("weights", "full")):
        mesh = ["cluster.replicas=1", "cluster.shards=2", f"cluster.share={share}"]
        sharded = case.train(share, sets=[*sets, *mesh, f"train.recompute={recompute}"]).summary()
        assert plain["weights_sha256"] == sharded["weights_sha256"], (plain, sharded)
    assert killed["failures"][0]["cause"] == "SIGKILL"
    assert plain["loss_last"] < plain["loss_first"] - 1, plain


def a_program_that_cannot_take_its_order_ends_the_run(case):
    program = harness.TESON.absolute().with_name("teson_actor_test_child")
    if not program.exists():
        raise Skip(f"no {program}")
    run = case.train(sets=[f"model.module={program}"], status=2)
    assert "Rebuild the worker program" in run.summary()["reason"], run.text()


if __name__ == "__main__":
    main(a_module_in_cpp_survives_a_kill, a_program_that_cannot_take_its_order_ends_the_run)
