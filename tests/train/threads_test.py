"""A job whose workers compute on several threads. `tools/check` also runs it under TSan."""

from chain import events

SETS = ["train.threads=2", "train.steps=3", "optimizer.warmup_steps=1", "model.layers=1"]
# Large enough for the kernels to split their work.
SETS += ["model.hidden=128", "batch.sequence_length=128"]
# There are more threads than cores, so none should spin.
PASSIVE = {"OMP_WAIT_POLICY": "passive"}


def test_threaded_kernels_keep_their_bits_beside_audits_a_profile_and_checkpoints(case):
    sets = [*SETS, "cluster.shards=2", "cluster.min_replicas=2", "checkpoint.every=1"]
    run = case.train(sets=[*sets, "cluster.audit_cost=1"], arguments=["--profile"], env=PASSIVE)
    assert {line["cause"] for line in events(run, "audit")} == {"clean"}, run.text()
    assert (run.folder / "profile.json").exists(), run.text()
    plain = case.train("plain", sets=[*SETS, "cluster.replicas=1"], env=PASSIVE)
    assert run.summary()["weights_sha256"] == plain.summary()["weights_sha256"]
