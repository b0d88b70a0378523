# ctest: parallel
"""Exact mode: failures and the number of replica groups do not change a bit of the result."""

import hashlib
import signal
import struct

import checkpoint_file
from harness import APART, ENDLESS, main

SETS = ["train.steps=30", "batch.lanes=4"]
BUCKETS = 'cluster.buckets=["model.layers.*"]'  # as small as they are


def sha_of(run):
    summary = run.summary()
    assert summary["status"] == "completed", summary
    return summary["weights_sha256"]


def mesh(replicas, shards):
    return SETS + [f"cluster.replicas={replicas}", f"cluster.shards={shards}"]


def any_mesh_gives_the_same_bits(case):
    shas = {(r, s): sha_of(case.train(f"r{r}s{s}", sets=mesh(r, s))) for r, s in ((1, 1), (2, 1), (4, 1), (1, 2), (1, 4), (2, 2))}
    assert len(set(shas.values())) == 1, shas


def a_replica_of_two_workers_is_killed_as_a_whole(case):
    plain = sha_of(case.train("plain", sets=mesh(1, 1)))
    killed = case.train("killed", sets=mesh(2, 2), inject=["kill:replica=1,step=5", "segfault:replica=0,step=15,phase=reduce"])
    assert sha_of(killed) == plain
    assert [(row["replica"], row["cause"]) for row in killed.summary()["failures"]] == [(1, "SIGKILL"), (0, "SIGSEGV")]
    at_random = case.train("random", sets=mesh(2, 2) + ["train.steps=30"], inject=["kill:every=400ms,seed=1,count=3"])
    assert sha_of(at_random) == plain


def what_a_group_shares_does_not_matter(case):
    # So few tokens that of the embedding not all rows are sent.
    sets = ["batch.microbatches=2", "batch.sequences=1", "batch.sequence_length=32", "model.tied_head=false", BUCKETS]
    plain = {compute: sha_of(case.train(f"plain-{compute}", sets=mesh(1, 1) + sets + [f"train.compute={compute}"])) for compute in ("fp32", "bf16")}
    for share, compute, prefix in (("gradients", "fp32", APART), ("weights", "fp32", APART), ("weights", "bf16", []), ("weights", "bf16", APART)):
        name = f"{share}-{compute}{'-apart' if prefix else ''}"
        run = case.train(name, sets=mesh(2, 2) + sets + [f"cluster.share={share}", f"train.compute={compute}"], prefix=prefix,
                         inject=["kill:every=500ms,seed=3,count=2"])
        assert sha_of(run) == plain[compute], name


def a_run_resumes_on_any_mesh(case):
    run = case.start(sets=mesh(2, 2) + ENDLESS + ["cluster.share=weights", BUCKETS])
    for next_mesh in (mesh(1, 4) + ["cluster.share=gradients", BUCKETS], mesh(2, 1)):
        run.wait_step(run.step() + 5)
        run.process.send_signal(signal.SIGTERM)
        assert run.wait().status == 130, run.text()
        run = case.start(sets=next_mesh + ENDLESS)
    case.assert_same_bits(run.stop_after(5), SETS)
    # Each worker has written its own part.
    manifest, _ = checkpoint_file.newest(run.folder / "checkpoints")
    assert manifest["step"] == run.step()


def other_optimizers_keep_the_promise(case):
    groups = 'optimizer.groups=["*embed* method=adamw", "*norm* learning_rate=1e-3"]'
    for method, rate in (("sgd", 0.5), ("muon", 3e-3)):
        sets = SETS + [f"optimizer.method={method}", f"optimizer.learning_rate={rate}", groups]
        plain = case.train(f"plain-{method}", sets=sets + ["cluster.replicas=1"])
        shards = ["cluster.shards=2"] * (method == "muon")
        killed = case.train(f"killed-{method}", sets=sets + shards, inject=["kill:replica=1,step=10"])
        assert sha_of(killed) == sha_of(plain), method
        assert plain.summary()["loss_last"] < plain.summary()["loss_first"] - 0.3, plain.text()


def a_bit_that_changes_in_memory_does_not_matter(case):
    sets = SETS + ["cluster.replicas=3", "checkpoint.every=4", "checkpoint.keep=8"]
    plain = sha_of(case.train("plain", sets=sets))
    run = case.train("flipped", sets=sets, inject=["bitflip:replica=1,step=14"])
    assert "replica 1 differs from the others" in run.text(), run.text()
    assert sha_of(run) == plain


def three_kills_do_not_matter(case):
    plain = case.train("plain", sets=SETS + ["cluster.replicas=2"])
    # The last of the three waits for a replacement, so the state is never lost.
    killed = case.train("killed", sets=SETS + ["cluster.replicas=3", "cluster.min_replicas=2"],
                        inject=["kill:replica=1,step=5", "kill:replica=0,step=12,phase=reduce", "kill:replica=2,step=20,phase=vote"])
    assert len(killed.summary()["failures"]) == 3, killed.summary()["failures"]
    assert sha_of(plain) == sha_of(killed)
    losses = [[line["loss"] for line in run.lines("metrics.jsonl")] for run in (plain, killed)]
    assert losses[0] == losses[1]


def every_phase_and_the_last_step_can_be_hit(case):
    plain = sha_of(case.train("plain", sets=SETS + ["cluster.replicas=2"]))
    for phase in ("compute", "reduce", "vote", "apply"):
        run = case.train(f"kill-{phase}", sets=SETS + ["cluster.replicas=2"],
                         inject=[f"kill:replica=0,step=9,phase={phase}", f"kill:replica=1,step=30,phase={phase}"])
        assert sha_of(run) == plain, phase


def a_graph_without_own_kernels_gives_the_bits_of_autograd(case):
    for compute in ("fp32", "bf16"):
        sets = SETS + ["cluster.replicas=2", f"train.compute={compute}"]
        plain = sha_of(case.train(f"eager-{compute}", sets=sets + ["train.engine=eager"]))
        assert sha_of(case.train(f"debug-{compute}", sets=sets + ["train.engine=debug"])) == plain, compute


def fixed_membership_gives_the_same_bits(case):
    shas = {sha_of(case.train(f"ft-{ft}", sets=SETS + ["cluster.replicas=2", f"cluster.fault_tolerance={ft}"]))
            for ft in ("true", "false")}
    assert len(shas) == 1, shas


def every_sample_is_used_once_under_kills(case):
    run = case.train(sets=SETS + ["cluster.replicas=3"],
                     inject=["kill:replica=1,step=4", "kill:replica=2,step=4,phase=reduce", "kill:replica=0,step=15,phase=apply",
                             "kill:replica=2,step=22,phase=vote"])
    summary = run.summary()
    assert summary["samples_used"] == summary["samples_planned"] > 0, summary
    # The ledger itself, read without the program's help: 30 steps, each lane once in each.
    lanes = {}
    for line in run.lines("ledger.jsonl"):
        lanes[line["step"]] = sorted(lane["lane"] for lane in line["lanes"])
    assert lanes == {step: [0, 1, 2, 3] for step in range(1, 31)}, lanes


def reported_sha_is_that_of_the_checkpoint(case):
    """weights_sha256 again, from the checkpoint's own files (docs/formats/checkpoint.md) and nothing else."""
    for name, sets in (("whole", SETS), ("in-pieces", mesh(1, 2) + ["cluster.share=weights", BUCKETS])):
        run = case.train(name, sets=sets)
        manifest, weights = checkpoint_file.newest(run.folder / "checkpoints")
        digest = hashlib.sha256()
        for parameter in sorted(manifest["parameters"], key=lambda entry: entry["name"]):
            begin = parameter["offset"] * 4
            digest.update(weights[begin:begin + parameter["elements"] * 4])
        assert digest.hexdigest() == sha_of(run), name
        assert all(abs(x) < 1e3 for x in struct.unpack("<16f", weights[:64]))


main(any_mesh_gives_the_same_bits, what_a_group_shares_does_not_matter, a_replica_of_two_workers_is_killed_as_a_whole, a_run_resumes_on_any_mesh,
     a_bit_that_changes_in_memory_does_not_matter, three_kills_do_not_matter, every_phase_and_the_last_step_can_be_hit,
     other_optimizers_keep_the_promise, a_graph_without_own_kernels_gives_the_bits_of_autograd,
     fixed_membership_gives_the_same_bits, every_sample_is_used_once_under_kills, reported_sha_is_that_of_the_checkpoint)
