# ctest: parallel
"""TRL's own SFT script. stored_runs_test.py runs GRPO, and trainers_soak.py every trainer."""

from harness import main
from launching import assert_close, launch, sha_of
from trainers_soak import history, trl_command


def sft_keeps_its_bits_when_a_replica_of_two_shards_is_killed(case):
    command = trl_command(
        case, "sft", lambda n: {"text": f"{n} squared is {n * n}."}, "--max_steps=8"
    )
    alone = launch(case, "one", command("one"))
    # With min_replicas the survivor waits, so the replacement cannot miss the end.
    kill, sets = ["kill:replica=0,step=3,phase=reduce"], ["cluster.min_replicas=2"]
    run = launch(
        case,
        "killed",
        command("killed"),
        replicas=2,
        inject=kill,
        sets=sets,
        options=["--shards=2"],
    )
    assert "replica 0 is back" in run.text() and run.summary()["steps_lost"] == 0, run.text()
    assert sha_of(run) == sha_of(alone)
    logged = history(case)("killed")
    assert_close(logged, history(case)("one"), 0)
    losses = [line["loss"] for line in logged if "loss" in line]
    assert len(losses) == 4 and losses[-1] < losses[0]
    saved = [case.folder / f"{name}-out/model.safetensors" for name in ("one", "killed")]
    assert saved[0].read_bytes() == saved[1].read_bytes()


main(sft_keeps_its_bits_when_a_replica_of_two_shards_is_killed)
