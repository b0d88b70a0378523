"""`teson torchrun` against the real torchrun, with libraries, mistakes, hangs and lost hosts."""

import json
import os
import re
import signal

import pytest
from harness import TESON, Run, wait_until
from interpreter import PYTHON
from operating import two_hosts
from slurm import Slurm
from sweeps import amount, sample
from torchrunning import (
    BUILD,
    DDP,
    ENDLESS,
    LIBRARIES,
    MATCHES,
    SCRIPTS,
    TWO,
    command,
    expect,
    free_port,
    needs,
    start,
    torchrun,
    weights,
    write_titans_data,
)

pytestmark = pytest.mark.soak


def assert_same_weights(run, expected):
    assert weights(run.text()) == weights(expected), run.text()
    assert "differs" not in run.text(), run.text()


def test_ranks_get_what_torchrun_gives_them(case):
    echo = SCRIPTS / "echo.py"
    arguments = ["--", "--nnodes", "--", "[a,b]", "", "train", "-h", "é $$ ${local_rank}"]
    for number, (words, variables) in enumerate(
        [
            (["--nproc_per_node=2", "--role", "a", "-t", "0:3,1:1", echo], {}),
            (
                ["--nproc-per", 2, "--tee=3", "--local-ranks-filter=1", "-m", "echo"],
                {"PYTHONPATH": SCRIPTS},
            ),
            (["-r", 1, "--rdzv-id=x", "--no_python", PYTHON, echo], {"PET_NPROC_PER_NODE": "cpu"}),
            (["--run-path", echo], {}),
        ]
    ):
        words = ["--max-restarts", 2, "--master-port", free_port(), *words, *arguments]
        seen = []
        for side in ("ours", "theirs"):
            folder = case.folder / f"{side}{number}"
            folder.mkdir()
            given, variables["ECHO"] = ["--log-dir", folder, *words], folder / "rank"
            if side == "ours":
                text = expect(start(case, *given, name=f"run{number}", **variables), 0).text()
            else:
                text = torchrun(case, *given, **variables)
            found = {"console": sorted(re.findall(r".*echo \d of.*", text))}
            found |= {str(log.parts[-3:]): log.read_text() for log in folder.rglob("std*.log")}
            for file in folder.glob("rank*.json"):
                found |= {f"{file.stem} {k}": v for k, v in json.loads(file.read_text()).items()}
            seen.append(found)
        ours, theirs = seen
        differs = {key.split()[-1] for key in ours | theirs if ours.get(key) != theirs.get(key)}
        known = {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_SIGNALS_TO_HANDLE"}
        if "--no_python" in words or "--run-path" in words:  # Their children may be the ranks.
            known.add("PYTHONPATH")
        assert differs == {"ECHO", "TESON_NODE", *known}, (
            words,
            differs,
            ours["console"],
            theirs["console"],
        )


def test_the_cases_of_pytorchs_launcher_tests_hold(case):
    """The command lines of test/distributed/launcher/test_run.py that mock no internals."""
    (case.folder / "rank.py").write_text(
        "import os; os.write(1, b'I am %s.\\n' % os.environb[b'RANK'])"
    )
    (case.folder / "init.py").write_text(
        "import os, sys, torch.distributed as d\n"
        "d.init_process_group('gloo', sys.argv[1], world_size=2, rank=int(os.environ['RANK']))\n"
        "assert d.is_torchelastic_launched()\n"
        "d.barrier(); d.destroy_process_group(); exec(open('rank.py').read())"
    )
    port, shell = free_port(), ["sh", "-c", "echo I am $RANK."]
    four = ["--nnodes=1", "--nproc-per-node=4", "--monitor-interval=1", "--start-method=spawn"]
    master = ["--master-addr=localhost", f"--master-port={port}"]
    elastic = ["--nnodes=1:2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}"]
    pet = {"PET_NNODES": 1, "PET_NPROC_PER_NODE": 4, "PET_RDZV_ID": 7, "PET_NO_PYTHON": 1}
    prefix = {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "[rank${rank}]: "}
    for name, (ranks, words, variables) in {
        "python": (4, [*four, "--rdzv-id=7", "rank.py"], {}),
        "caffe2_bc": (4, [*four, *master, "--node-rank=0", "rank.py"], {}),
        "bash": (4, [*four, "--no-python", *shell], {}),
        "bash_as_module": (0, [*four, "--no-python", "--module", *shell], {}),
        "default_nproc": (1, ["--nnodes=1", "--no-python", *shell], {}),
        "env_vars": (4, shell, pet | {"PET_MODULE": 0}),
        "env_vars_as_module": (0, shell, pet | {"PET_MODULE": 1}),
        "unknown_nproc": (0, ["--nproc-per-node=unknown", "rank.py"], {}),
        "standalone": (4, [*four, "--standalone", "rank.py"], {}),
        "run_path": (4, ["--run-path", *four, "rank.py"], {}),
        "elastic": (4, [*four, *elastic, "--rdzv_conf=timeout=5", "rank.py"], {}),
        "three_sizes": (0, ["--nnodes=2:20:30", "rank.py"], {}),
        "init_tcp": (2, ["--run-path", *TWO, *master, "init.py", f"tcp://localhost:{port}"], {}),
        "init_env": (2, ["--run-path", *TWO, *master, "init.py", "env://"], {}),
        "logs": (4, [*four, "--redirect=3", "--tee=3", "--no-python", *shell], prefix),
    }.items():
        text = expect(start(case, *words, name=name, **variables), 0 if ranks else 2).text()
        line = r"\[rank(\d)\]: I am \1" if name == "logs" else r"I am (\d)"
        assert sorted(map(int, re.findall(line, text))) == list(range(ranks)), (name, text)


def test_the_oldest_torch_is_checked_too(case):
    python = BUILD / "oldest_torch/bin/python"
    if not python.exists():
        pytest.skip("torch 2.3 is not installed (tools/setup --soak-tools)")
    words = [f"--set=model.python={python}", *TWO, "--hang-timeout=25", DDP]
    run = start(case, *words, "out", FAULTS="kill:9 sleep:14")
    expect(run, 0, f"from step 10 ({MATCHES}", "random numbers match", "wait for rank 1")
    assert_same_weights(run, torchrun(case, *TWO, DDP, "plain", python=python))
    run = start(case, *words, "bad", "no_optimizer", name="wrong", FAULTS="kill:9")
    expect(run, 1, "but no optimizer state")


def test_ddp_resumes_with_torchruns_weights(case):
    run = start(case, *TWO, "--check", DDP, "out", "compile", FAULTS="none:0 raise:14")
    expect(run, 0, "check passed", f"resumed from step 10 ({MATCHES}", "ValueError: a planted bug")
    assert run.text().count("Traceback") == 1, run.text()
    assert_same_weights(run, torchrun(case, *TWO, DDP, "plain", "compile"))


def resumes(case, library, fault, *options, **variables):
    """After `fault`, and after two kills at random instants."""
    variables["STEPS"], script = 35, [LIBRARIES, library]
    faults = fault + " anytime:0" * 2
    run = start(case, *TWO, *options, *script, "out", FAULTS=faults, **variables)
    expect(run, 0, f"resumed from step 10 ({MATCHES}", "random numbers match")
    assert run.summary()["failures_total"] == len(faults.split()), run.text()
    assert_same_weights(run, torchrun(case, *TWO, *script, "plain", **variables))


def test_fsdp_passes_over_an_unfinished_asynchronous_save(case):
    resumes(case, "fsdp", "kill:16", "--resume={out/step_*}")


def test_accelerate_passes_over_a_half_written_checkpoint(case):
    resumes(case, "accelerate", "kill:15", "--resume={out/step_*}")


@pytest.mark.parametrize("stage", sample([2, 3], 1))
def test_deepspeed_resumes_without_options(case, stage):
    resumes(case, "deepspeed", "kill:14", ZERO_STAGE=stage, **needs("deepspeed"))


def test_torchtitan_saves_on_request_and_resumes_without_options(case):
    write_titans_data(case)
    resumes(case, "torchtitan", "none:0 kill:14", "--check", **needs("torchtitan"))
    assert min(int(name[5:]) for name in os.listdir(case.folder / "out/checkpoint")) < 10


def test_lightning_resumes_without_options(case):
    """With max_steps, its own resume gets other data."""
    found = needs("lightning")
    script = [*TWO, LIBRARIES, "lightning"]
    run = start(case, *script, "out", FAULTS="kill:14", EPOCHS=4, **found)
    expect(run, 0, f"from step 10 ({MATCHES}")
    assert_same_weights(run, torchrun(case, *script, "plain", EPOCHS=4, **found))
    run = start(case, *script, "again", name="by_steps", FAULTS="kill:14", **found)
    expect(run, 1, "wrong resume: step 12 has other inputs")


def test_trainer_saves_on_a_timer_and_when_preempted_and_resumes_without_options(case):
    hold, script = case.folder / "hold", [*TWO, LIBRARIES, "trainer"]
    hold.touch()
    run = start(case, "--set=checkpoint.interval=2s", *script, "out", HOLD=hold, STEPS=60, EVERY=50)

    def saves():
        return [line["step"] for line in run.lines("events.jsonl") if line["kind"] == "checkpoint"]

    wait_until(lambda: len(saves()) >= 2, 300, run.text)
    run.signal_all(signal.SIGTERM)
    expect(run, 1, "stopped")
    (saved,) = os.listdir(case.folder / "out")
    assert saves()[1] < saves()[-1] < 50 and saved == f"checkpoint-{saves()[-1]}", run.text()
    run = start(case, *script, "out", STEPS=60, EVERY=50, FAULTS="kill:54")
    expect(run, 0, f"from step {saved.split('-')[1]} ({MATCHES}", f"from step 50 ({MATCHES}")
    assert_same_weights(run, torchrun(case, *script, "plain", STEPS=60, EVERY=50))


@pytest.mark.forks("torch")
def test_mistakes_of_resuming_are_named(case):
    for mistakes, status, *texts in [
        ("no_net", 1, "started over"),
        ("needs_flag", 1, "started over", "--resume="),
        ("no_optimizer", 1, "weights of step 10, but no optimizer state"),
        ("rank_0_optimizer", 1, "optimizer state on every rank"),
        ("rank_0_net", 1, "another rank did not"),
        ("half", 0, "rounded to 16 bits"),
        ("no_buffer", 1, "wrong resume: a module of the class DistributedDataParallel"),
        ("no_position", 1, "wrong resume: step 11 has the data of step 1."),
        ("no_random", 0, "random numbers match up to step 13"),
    ]:
        name, ranks = mistakes.split()[0], TWO if "rank" in mistakes else []
        run = start(
            case, *ranks, DDP, f"{name}.out", *mistakes.split(), name=name, FAULTS="kill:14"
        )
        expect(run, status, *texts)


@pytest.mark.forks("torch")
def test_random_kills_raise_no_false_alarm(case):
    kills = amount(sampled=20, whole=100)
    script = [DDP, "out", "further=100", "pause=0.01"]
    faults = [("random:0", "anytime:0")[kill % 2] for kill in range(kills)]
    run = start(case, "--nproc-per-node=3", *script, FAULTS=" ".join(faults)).wait(1800)
    assert "differs" not in run.text(), run.text()
    expect(run, 0, MATCHES)
    assert run.summary()["failures_total"] == kills, run.text()


@pytest.mark.waits
def test_rank_0_may_evaluate_alone_for_five_minutes(case):
    run = start(case, *TWO, DDP, "out", FAULTS="evaluate:7")
    expect(run.wait(900), 0, "the others wait for rank 0")
    assert (run.summary()["steps"], run.summary()["failures_total"]) == (20, 0), run.text()


@pytest.mark.waits
def test_hangs_are_named_and_a_shorter_pause_is_not_ended(case):
    faults = "sleep:7 spin:12 stop:17 gil:22 pause:27"
    run = start(case, *TWO, "--hang-timeout=35", DDP, "out", "steps=30", FAULTS=faults)
    text = expect(run, 0, "rank 1:\n  no stack", "in strike").text()
    assert (text.count("wait for rank 1"), text.count("no answer from rank 1")) == (3, 2), text
    causes = [re.sub(" on .*:", "", each["cause"]) for each in run.summary()["failures"]]
    assert causes == ["rank 1 hang"] * 4, causes


@pytest.mark.waits
def test_a_timeout_blames_the_hung_rank_and_a_straggler_is_named(case):
    run = start(case, *TWO, DDP, "out", "steps=150", "timeout=15", FAULTS="sleep:7 slow:0")
    expect(run, 0, "': hang", "straggler: the others wait for rank 1")


def resumed(run, times):
    wait_until(lambda: run.text().count(MATCHES) >= times, 300, run.text)


def test_a_drained_host_is_left_after_the_next_checkpoint(case):
    ssh = case.folder / "ssh"
    ssh.write_text('#!/bin/sh\nSLURMD_NODENAME=$1 exec sh -c "$2"\n')
    ssh.chmod(0o755)
    run = start(
        case, "--nnodes=2", "--hosts", "a,b,c", "--listen=tcp:127.0.0.1:0", *ENDLESS, TESON_SSH=ssh
    )
    run.wait_step(2, 300)
    host = next(line["host"] for line in run.lines("events.jsonl") if line["kind"] == "placed")
    assert "cannot be scaled" in command("scale", run.folder, "--replicas", "2")
    assert f"drained: {host}" in command("drain", run.folder, host)
    resumed(run, 1)
    hosts = command("ps", run.folder).split("\nhost ")
    assert {each[0] for each in hosts if "workers rank" in each} == set("abc") - {host}, hosts
    run.process.terminate()
    expect(run, 1, "it leaves a drained host")


def test_a_batch_file_survives_a_lost_node_and_a_requeue(case):
    run = Run(None, case.folder / "run", case.folder / "output")
    run.output.touch()
    (case.folder / "job.sh").write_text(
        f"#!/bin/sh\nexport GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1 TESON_PYTHON={PYTHON}\n"
        f"srun --no-kill {TESON.absolute()} torchrun --run-dir run --nnodes 3 --rdzv_backend c10d "
        f"--rdzv_id $SLURM_JOB_ID --rdzv_endpoint 127.0.0.1:29500 {' '.join(map(str, ENDLESS))}\n"
    )
    with Slurm(5, case.folder) as slurm:
        job = slurm.run(
            "sbatch",
            "--parsable",
            "--nodes=4",
            "--no-kill",
            "--open-mode=append",
            f"--chdir={case.folder}",
            "--output=output",
            case.folder / "job.sh",
        )
        run.wait_step(7, 300)
        # SLURM needs n1 for the batch file, and the controller's node has an agent of its own.
        victims = [
            n
            for n in slurm.nodes[1:]
            if slurm.processes(n, "teson", "keeper") and not slurm.processes(n, "teson", "host")
        ]
        slurm.kill_node(victims[0])
        resumed(run, 1)
        # This cluster requeues so fast that the old srun would cancel the new one's step.
        slurm.run("scontrol", "requeuehold", job)
        wait_until(lambda: not slurm.processes("n1", "srun"), 60, run.text)
        slurm.run("scontrol", "release", job)
        resumed(run, 2)
    assert "differs" not in run.text(), run.text()


def test_a_job_is_submitted_to_slurm(case):
    launcher = ["env", f"--chdir={case.folder}", TESON.absolute(), "torchrun"]
    shell = ["--no-python", "sh", "-c", "echo $REPLICA_GROUP_ID$RANK > $0.$SLURMD_NODENAME"]
    with Slurm(2, case.folder) as slurm:
        for name, options, expected in [
            ("fixed", ["--nnodes=2"], ["0", "1"]),
            ("elastic", ["--nnodes=2:3"], ["0", "1"]),
            ("groups", ["--replicas=2", "--sbatch=--time=60"], ["00", "10"]),
        ]:
            text = slurm.run(*launcher, *options, *shell, name)
            found = [(case.folder / f"{name}.{node}").read_text().strip() for node in slurm.nodes]
            assert sorted(found) == expected, text


@pytest.mark.forks("torch")
def test_a_save_at_sigterm_is_resumed_and_another_run_keeps_it(case):
    words = [*TWO, "--resume=flag", DDP, "out", "needs_flag"]
    run = start(case, *words, "saves_at_sigterm")
    wait_until(lambda: run.text().count("waiting") == 2, 300, run.text)
    run.process.send_signal(signal.SIGTERM)
    kinds = [event["kind"] for event in expect(run, 1).lines("events.jsonl")]
    assert "checkpoint" in kinds, "the save is not complete"
    run = start(case, *words, "saves_at_sigterm")
    wait_until(lambda: run.process.poll() is not None or "waiting" in run.text(), 300, run.text)
    assert "waiting" not in run.text(), "it has started over"
    expect(run, 0, f"resumed from step 7 ({MATCHES}")
    saved = (case.folder / "out/state.pt").read_bytes()
    other = expect(start(case, *words, name="other"), 0, "neither wrote nor resumed from")
    assert [path.read_bytes() for path in other.folder.rglob("state.pt")] == [saved]


def test_hosts_need_not_share_the_run_folder(case):
    options, env = two_hosts(case)
    shell = ["--no-python", "sh", "-c", "echo rank $RANK has $TOKEN"]
    run = start(case, "--nnodes=2", *options, "--env=TOKEN=x", *shell, **env)
    expect(run, 0, "does not share", "rank 0 has x", "rank 1 has x")
