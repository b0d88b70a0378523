"""Tensor, context and pipeline parallelism, on CPUs and on the test device."""

import signal

import on_compiler
from harness import ENDLESS, main
from on_device import sha_of
from on_mesh import JOB, assert_gradients_of_one_worker, mesh, on_cpus, on_the_device, parameters_of

KILL = ["kill:replica=1,step=2"]


def pipeline_stages_have_the_hash_of_one_worker(case):
    alone = on_cpus(case, mesh())
    staged = on_cpus(case, mesh(pipeline=3))
    assert sha_of(staged) == sha_of(alone)
    assert parameters_of(staged) == parameters_of(alone)
    losses = [[line["loss"] for line in run.lines("metrics.jsonl")] for run in (alone, staged)]
    assert losses[0] == losses[1]


def tensor_and_context_parallelism_have_the_gradients_of_one_worker(case):
    sets = ["model.layers=2", "model.tied_head=true", "data.document_masking=true"]
    assert_gradients_of_one_worker(case, on_cpus, sets, [mesh(tensor=2, context=2)])


def eight_ranks_have_the_hash_of_two(case):
    expected = sha_of(on_cpus(case, mesh(tensor=2)))
    run = on_cpus(case, mesh(shards=2, tensor=2, pipeline=2), arguments=["--profile-steps", "2-3"])
    assert sha_of(run) == expected
    assert "1 replica of 2 shards × 2 tensor × 2 pipeline" in run.text()
    assert "replica 0 stage 1 shard 0 tensor 1" in run.text()


def eight_ranks_on_the_device_have_the_hash_of_two(case):
    expected = sha_of(on_the_device(case, mesh(tensor=2)))
    assert sha_of(on_the_device(case, mesh(shards=2, tensor=2, pipeline=2))) == expected


def a_killed_replica_recovers_from_another(case):
    expected = sha_of(on_cpus(case, mesh(tensor=2)))
    run = on_cpus(case, mesh(replicas=2, tensor=2, pipeline=2), inject=KILL)
    assert sha_of(run, failures=1) == expected


def a_resume_changes_stages_freely_and_the_tensor_degree_by_rewind(case):
    run = case.start("run", sets=[*JOB, *ENDLESS, *mesh(tensor=2, pipeline=2)])
    run.wait_step(2)
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130, run.text()
    sets = [*ENDLESS, f"train.steps={run.summary()['steps'] + 2}"]
    resumed = on_cpus(case, sets + mesh(shards=2, tensor=2), name="run")
    assert "resum" in resumed.text(), resumed.text()
    assert sha_of(resumed) == sha_of(on_cpus(case, sets + mesh(tensor=2)))

    sets.append(f"train.steps={resumed.summary()['steps'] + 1}")
    before = parameters_of(resumed)
    refused = on_cpus(case, sets + mesh(), name="run", status=2).text()
    assert "cluster.tensor_parallel: 2 in the folder, 1 now" in refused, refused
    sets += ["optimizer.learning_rate=1e-30", *mesh()]
    assert parameters_of(on_cpus(case, sets, name="run", arguments=["--rewind=latest"])) == before


def a_hugging_face_model_is_split_by_its_own_plan(case):
    run = on_compiler.one_step(case, "llama", mesh(tensor=2, pipeline=2))
    on_compiler.assert_gradients_of_pytorch({"llama": run})


main(
    pipeline_stages_have_the_hash_of_one_worker,
    tensor_and_context_parallelism_have_the_gradients_of_one_worker,
    eight_ranks_have_the_hash_of_two,
    eight_ranks_on_the_device_have_the_hash_of_two,
    a_killed_replica_recovers_from_another,
    a_resume_changes_stages_freely_and_the_tensor_degree_by_rewind,
    a_hugging_face_model_is_split_by_its_own_plan,
)
