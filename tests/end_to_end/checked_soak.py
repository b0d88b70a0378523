"""The cases of checked_test.py on more routes and meshes, and those that need transformers."""

import math

import on_device
from checked_test import MODELS, PLAIN_SGD, assert_says, job, run_python
from harness import main
from on_compiler import KILL, needs_transformers, route_of, sha_of


def a_difference_is_refused_where_hooks_are_no_choice(case):
    split = ["cluster.tensor_parallel=2", 'model.column_parallel=["layers.0"]']
    for name, sets in (("compiler", ["train.route=compiler"]), ("split", split)):
        run = case.train(name, sets=job("Planted", *sets), status=2)
        assert_says(run, "the compiled gradient of a differs from eager PyTorch's")


def a_check_that_crashes_takes_hooks(case):
    run = case.train(sets=job("CrashesInTheCheck"))
    assert_says(run, "route:  hooks, because its check failed", "signal 9")


def only_a_new_run_is_compared(case):
    assert_says(case.train(sets=job("Net")), "check:  loss and gradients on a first batch match")
    assert "check:" not in case.train(sets=job("Net", "train.steps=8")).text()


def a_changed_parameter_is_refused_on_every_mesh(case):
    for name, sets, environment in (
        ("replicas", on_device.mesh(2, 1), {}),
        ("gradients", on_device.mesh(1, 2, "gradients"), {}),
        ("device", ["train.device=cuda", *on_device.mesh(1, 2)], on_device.environment()),
    ):
        run = case.train(name, sets=job("ChangesLater", *sets), env=environment, status=1)
        assert_says(run, "the forward pass changes the parameter teacher.weight")
    case.train("older", sets=job("ChangesLater", "train.version=1"))


def a_teacher_in_buffers_follows_the_student_and_survives_a_kill(case):
    sets = job("BufferTeacher", 'model.averaged=["teacher.*"]', "optimizer.learning_rate=0.1")
    sets += PLAIN_SGD
    for route in ("compiler", "hooks"):
        alone = case.train(route, sets=[*sets, f"train.route={route}"])
        again = [*sets, f"train.route={route}", *on_device.mesh(2, 2)]
        assert sha_of(alone) == sha_of(case.train(f"{route}2", sets=again, inject=KILL), failures=1)
    script = "import checked_models as m; m.assert_teacher_of_pytorch('compiler', 'hooks')"
    run_python(case, "-c", script)


def edited_initial_values_count_until_the_first_checkpoint(case):
    sets = job("Gain", "train.steps=12")
    assert route_of(case.train(sets=sets, env={"GAIN": "0"}, status=1)) == "compiler"
    mended = case.train(sets=sets, env={"GAIN": "1"}).summary()
    assert mended["weights_sha256"] == sha_of(case.train("new", sets=sets, env={"GAIN": "1"}))


def a_planted_difference_takes_hooks_and_a_skipped_batch_is_not_read(case):
    run = case.train(sets=job("Planted", 'data.skip_batches=["3"]', batches="batch_3_raises"))
    assert_says(run, "route:  hooks, because the compiled gradient of a differs")


def an_iterator_in_a_batch_function_is_blamed(case):
    run = case.train(sets=job("Net", "train.route=hooks", batches="from_an_iterator"), status=2)
    assert_says(run, "the data differed", "do not read from an iterator")


def a_batch_that_raises_is_named(case):
    run = case.train(sets=job("Net", batches="batch_3_raises"), status=2)
    assert_says(run, "batch 3 (step=2,", "cannot decode the image", 'add "3" to data.skip_batches')


def rope_that_follows_the_length_has_the_losses_of_a_fresh_model(case):
    needs_transformers()
    models = MODELS.with_name("rope_models.py")
    run_python(case, models)
    for name in ("longrope", "dynamic"):
        sets = [*job(name), f"model.module={models}:{name}", f"data.function={models}:batch"]
        run = case.train(name, sets=[*sets, "optimizer.learning_rate=1e-20"])
        expected = map(float, (case.folder / f"{name}.txt").read_text().split())
        pairs = [(line["loss"], loss) for line, loss in zip(run.lines("metrics.jsonl"), expected)]
        assert len(pairs) == 6 and all(math.isclose(*pair, rel_tol=1e-5) for pair in pairs), pairs


if __name__ == "__main__":
    main(
        a_difference_is_refused_where_hooks_are_no_choice,
        a_check_that_crashes_takes_hooks,
        only_a_new_run_is_compared,
        a_changed_parameter_is_refused_on_every_mesh,
        a_teacher_in_buffers_follows_the_student_and_survives_a_kill,
        edited_initial_values_count_until_the_first_checkpoint,
        a_planted_difference_takes_hooks_and_a_skipped_batch_is_not_read,
        an_iterator_in_a_batch_function_is_blamed,
        a_batch_that_raises_is_named,
        rope_that_follows_the_length_has_the_losses_of_a_fresh_model,
    )
