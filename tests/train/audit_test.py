"""Audits find a host that miscomputes, and the run ends with the weights of an undisturbed one."""

import json

import on_device
import on_hooks
import pytest
import s3
from chain import events
from namespaces import Cluster

pytestmark = pytest.mark.cpu_torch

# With two waves a step, an audit follows every fifth step.
SMALL = ["train.steps=18", "batch.sequences=1", "batch.sequence_length=16"]
SETS = [*SMALL, "cluster.audit_cost=0.1", "checkpoint.every=2", "checkpoint.keep=1"]
THREE = ["cluster.replicas=3", "batch.lanes=6"]
FAULT = ["miscompute:replica=1,step=6"]


def audits(run):
    return [(line["step"], line["cause"]) for line in events(run, "audit")]


def failed_audits(run):
    return [audit for audit in audits(run) if audit[1] != "clean"]


def assert_undisturbed(case, run, sets):
    plain = case.train("plain", sets=[*sets, "cluster.replicas=1"])
    assert audits(plain) == []
    found = run.summary()
    assert found["weights_sha256"] == plain.summary()["weights_sha256"], run.text()
    assert found["samples_used"] == found["samples_planned"], found


def train_on(case, cluster, name, nodes, sets, **arguments):
    return case.train(
        name,
        sets=sets,
        inject=FAULT,
        prefix=cluster.on_near(),
        env={"TESON_SSH": str(cluster.ssh)},
        arguments=["--hosts", ",".join(cluster.hosts), "--nodes", str(nodes)],
        **arguments,
    )


def host_of(run, replica):
    return next(e["host"] for e in events(run, "placed") if e["cause"] == f"replicas {replica}")


def bad_hosts(run):
    lines = (run.folder / "bad_hosts.tsv").read_text().splitlines()
    return [line.split("\t")[0] for line in lines]


@pytest.mark.slow
def test_the_run_goes_back_to_the_checkpoint_before_the_last_clean_audit(case):
    run = case.train(sets=SETS + THREE, inject=FAULT)
    wrong = f"replica 1 on '{events(run, 'placed')[0]['host']}' computed a wrong gradient"
    # The checkpoint of step 4 is skipped if that of step 2 is still being written.
    first = [line for line in events(run, "checkpoint") if "inc-000001-" in line["cause"]]
    back = max((line["step"] for line in first if line["step"] <= 5), default=0)
    assert audits(run) == [
        *((step, "clean") for step in (0, 5)),
        (10, wrong),
        *((step, "clean") for step in (*range(back, 18, 5), 18)),
    ]
    assert wrong in run.text()
    assert json.dumps(wrong) in (run.folder / "report.html").read_text()
    assert_undisturbed(case, run, SETS + THREE)
    unaudited = case.train("unaudited", sets=[*SETS, *THREE, "cluster.audit_cost=0"], inject=FAULT)
    assert unaudited.summary()["weights_sha256"] != run.summary()["weights_sha256"]


@pytest.mark.slow
def test_a_third_host_decides_and_a_spare_replaces_the_faulty_one(case):
    with Cluster(4, case.folder) as cluster:
        run = train_on(case, cluster, "run", 3, SETS + THREE)
    faulty = host_of(run, 1)
    assert failed_audits(run) == [(10, f"replica 1 on '{faulty}' computed a wrong gradient")]
    assert bad_hosts(run) == [faulty]
    restarted_on = {line["host"] for line in events(run, "action")}
    assert restarted_on == set(cluster.hosts) - {faulty}, run.text()
    assert_undisturbed(case, run, SETS + THREE)


@pytest.mark.slow
def test_two_hosts_are_both_named_and_the_rollbacks_end(case):
    with Cluster(2, case.folder) as cluster:
        run = train_on(case, cluster, "run", 2, SETS, status=1)
    assert len(failed_audits(run)) == 4, audits(run)
    for words in ("4 audits failed", "on 'n1'", "on 'n2'", "cluster.audit_cost = 0"):
        assert words in run.summary()["reason"], run.summary()["reason"]
    assert_undisturbed(case, case.train(sets=SETS), SETS)


@pytest.mark.soak
def test_the_last_steps_of_sharded_replicas_are_audited_on_a_device(case):
    sets = on_device.mesh(2, 2)
    run = on_device.train(case, sets, inject=["miscompute:replica=1,step=6"])
    assert [step for step, _ in failed_audits(run)] == [6], audits(run)
    plain = on_device.train(case, on_device.mesh(1, 1))
    assert run.summary()["weights_sha256"] == on_device.sha_of(plain)


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_dropout_passes_and_a_nondeterministic_job_blames_no_host(case):
    data = case.folder / "unseeded.py"
    data.write_text(
        "import os, torch\n"
        "def batch(step, lane, microbatch):\n"
        "    noise = os.urandom(8) if step >= 3 else range(8)\n"
        "    tokens = torch.tensor([list(noise)]) % 16\n"
        "    return tokens, tokens\n"
    )
    sets = [*on_hooks.job("with_dropout", 2), f"data.function={data}:batch", "cluster.audit_cost=1"]
    run = on_hooks.train(case, sets, status=1)
    assert [step for step, cause in audits(run) if cause == "clean"] == [0, 1, 2, 3], audits(run)
    assert "is nondeterministic" in run.summary()["reason"], run.text()
    assert not [line for line in events(run, "evidence") if "replica" not in line], run.text()


@pytest.mark.soak
def test_a_failed_audit_sets_checkpoints_in_the_bucket_aside(case):
    sets = [f"checkpoint.dir={s3.URL}", "optimizer.warmup_steps=2", "optimizer.decay_steps=8"]
    sets += [*SETS, *THREE]
    with s3.serve(case.folder) as store:
        run = case.train(sets=sets, inject=FAULT, env=store.environment)
        assert failed_audits(run), run.text()
        assert_undisturbed(case, run, [*sets, "checkpoint.dir="])
