"""`teson torchrun`. Its comparisons with the real torchrun are in supervision_test.py."""

import os
import pathlib
import re
import signal
import socket
from types import SimpleNamespace

import pytest
from harness import wait_until
from torchrunning import (
    DDP,
    MATCHES,
    SCRIPTS,
    TWO,
    command,
    expect,
    free_port,
    start,
    torchrun,
    weights,
)

from teson.torchrun.node import contract


def test_a_script_that_starts_over_is_stopped_and_then_resumed(case):
    script = [DDP, "out", "needs_flag", "saves_first"]
    expect(start(case, *script, FAULTS="kill:14"), 1, "the script started over", "--resume=")
    run = start(case, "--resume=flag", *script)
    expect(run, 0, "resumed from step 10 (weights and optimizer state match", "match up to step 13")
    assert (run.summary()["steps"], run.summary()["steps_lost"]) == (20, 3), run.summary()
    assert os.listdir(case.folder / "out") == ["state.pt"]


def test_a_bug_that_repeats_is_shown_once_and_ends_the_run(case):
    (case.folder / "bug.py").write_text("raise ValueError('a planted bug')")
    run = expect(start(case, *TWO, "bug.py"), 1, "ValueError: a planted bug; 3 attempts failed")
    assert run.text().count("Traceback") == 1, run.text()
    assert "] Traceback" in command("logs", run.folder)
    expect(
        start(case, "--max_restarts=0", "--no-python", "sh", "-c", "exit 7"),
        1,
        "exit code 7; --max-restarts 0 is used up",
    )


def test_signals_reach_the_ranks_and_none_outlives_the_launcher(case):
    # As under torchrun, $$ in an argument becomes $.
    shell = 'ulimit -c 0; trap "echo got $0; exit" $0; echo ready $$$$; while :; do sleep 0.1; done'
    for name in ("TERM", "INT", "QUIT", "KILL"):
        run = start(case, "--no-python", "sh", "-c", shell, name, name=name)
        run.wait_text("ready")
        run.process.send_signal(signal.SIGUSR1)
        run.wait_text("cannot be asked to save")
        run.process.send_signal(getattr(signal, f"SIG{name}"))
        if name != "KILL":
            expect(run, 1, f"got {name}")
    rank = pathlib.Path("/proc", re.search(r"ready (\d+)", run.text())[1], "cwd")
    wait_until(lambda: not rank.exists(), 10, run.text)


@pytest.mark.slow
def test_launchers_on_each_node_share_one_job_and_its_status(case):
    shell = 'echo "rank $RANK of $WORLD_SIZE on node $GROUP_RANK"'
    meeting = ["--nnodes=2", *TWO, "--master-port", free_port(), "--no-python", "sh", "-c", shell]
    nodes = [start(case, *meeting, PET_NODE_RANK=n, SLURMD_NODENAME=f"n{n}") for n in range(2)]
    expect(nodes[0], 0, *(f"rank {rank} of 4 on node {rank // 2}" for rank in range(4)))
    expect(nodes[1], 0)
    meeting = ["--nnodes=2", "--master-port", free_port(), "--no-python", "false"]
    secret = {"TESON_JOB_SECRET": os.urandom(32).hex()}
    nodes = [start(case, *meeting, name=f"own{n}", PET_NODE_RANK=n, **secret) for n in range(2)]
    expect(nodes[0], 1, "3 attempts failed")
    assert "nobody to serve" not in expect(nodes[1], 1).text()
    assert "evidence" not in [line["kind"] for line in nodes[0].lines("events.jsonl")]


def test_groups_restart_alone_and_divide_a_hosts_gpus(case):
    shell = 'echo "group $0 on $CUDA_VISIBLE_DEVICES"; test $0$TORCHELASTIC_RESTART_COUNT != 10'
    words = ["--replicas=2", "--no-python", "sh", "-c", shell, "${replica_id}"]
    run = start(case, *words, CUDA_VISIBLE_DEVICES="4,6")
    if "built without it" in run.wait(300).text():
        pytest.skip("torchft's lighthouse needs gRPC")
    started = re.findall(r"group (\d) on (\d)\n", expect(run, 0).text())
    assert sorted(started) == [("0", "4"), ("1", "6"), ("1", "6")], run.text()
    expect(start(case, *words, name="few", CUDA_VISIBLE_DEVICES="4"), 2, "need 2 GPUs")
    words[-2] = 'echo "group $0 on $HIP_VISIBLE_DEVICES $CUDA_VISIBLE_DEVICES"'
    expect(start(case, *words, name="amd", HIP_VISIBLE_DEVICES="4,5"), 0, "0 on 4 4", "1 on 5 5")
    # HIP's numbers count among the GPUs that ROCr shows.
    expect(start(case, *words, name="slurm", ROCR_VISIBLE_DEVICES="4,5"), 0, "0 on 0 0", "1 on 1 1")
    expect(start(case, *words, name="one", ROCR_VISIBLE_DEVICES="4"), 0, "0 on 0 0", "1 on 0 0")


@pytest.mark.parametrize(
    "present, ranks, expected",
    [(1, 1, ["0", "0"]), (1, 2, ["0", "0"]), (2, 2, ["0,1", "0,1"]), (8, 2, ["0,1", "2,3"])],
)
def test_groups_get_only_gpus_that_the_host_has(monkeypatch, present, ranks, expected):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(contract, "glob", lambda _: [f"/dev/nvidia{n}" for n in range(present)])
    for replica, gpus in enumerate(expected):
        job = SimpleNamespace(ranks=ranks, replica=replica)
        group = SimpleNamespace(_job=job, _options={"replicas": "2"})
        assert contract.Contract._gpus_of_group(group, "CUDA_VISIBLE_DEVICES") == gpus


def test_what_is_not_supported_is_refused_by_name(case):
    for option, text in {
        "--nnodes=2:1": "MIN must be at most MAX",
        "--replicas=2 --nnodes=1:2": "MIN:MAX with --replicas",
        "--replicas=2 --check": "--check with --replicas",
        "--replicas=2 --set=cluster.min_replicas=3": "at most --replicas",
        "--numa_binding=node": "does not support --numa-binding",
        "--rdzv-backend=etcd": "etcd is not supported",
        "--nproc-per-node=many": "expected a positive number, gpu",
        "--master=1": "--master is ambiguous",
        "--set=train.seed=2": "does not support this key",
        "--resume='": "--resume: No closing quotation",
        "--resume={out": "lacks a closing brace",
        "missing.py": "there is no script 'missing.py'",
    }.items():
        expect(start(case, *option.split(), DDP), 2, text)


@pytest.mark.slow
@pytest.mark.forks("transformers")
def test_a_trainer_resumes_from_a_snapshot_with_torchruns_weights(case):
    script = [SCRIPTS / "trainer_traps.py", "epoch"]
    run = start(case, *TWO, "--snapshots=0", *script, "out", KILL_AFTER=6)
    expect(run, 0, f"{MATCHES}; from a snapshot")
    assert weights(run.text()) == weights(torchrun(case, "--standalone", *TWO, *script, "plain"))


def test_the_options_of_torch_2_16_are_taken(case):
    options = ["--tee=1", "--log-line-prefix-template=${hostname}/${rank}: "]
    run = start(case, *TWO, *options, "--exit-barrier-timeout=5", "--no-python", "echo", "hello")
    expect(run, 0, f"{socket.gethostname()}/1: hello")
