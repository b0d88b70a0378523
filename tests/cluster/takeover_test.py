"""No node is special: a job of each command outlives its controller's node, or frees the others."""

import contextlib
import os
import pathlib
import re
import shlex
import signal
import subprocess
import time

import pytest
from borrowed import look_at
from chain import events
from harness import ENDLESS, SOURCE, TESON, TINY, Run, wait_until
from kubernetes import Kubernetes
from launching import launch, send, sha_of
from namespaces import Cluster
from operating import teson
from slurm import Slurm
from sweeps import sample
from torchrunning import DDP, TWO, environment, torchrun, weights

pytestmark = [pytest.mark.soak, pytest.mark.waits]

STEPS = 400
TRAINING = [f"train.steps={STEPS}", "train.evaluate_batches=0", "train.generate_tokens=0"]
OWN_WORKERS = ["checkpoint.every=10", "cluster.replicas=2", "cluster.min_replicas=2"]
HOLDS_BACK = "    time.sleep(0.2 * os.path.exists('hold'))\n"


def write_node_script(case, command, address, interface):
    """What each node runs. The first also has the controller."""
    (case.folder / "hold").touch()
    loop = (SOURCE / "examples/launch/own_loop.py").read_text()
    (case.folder / "loop.py").write_text(f"import os, time\n{loop}{HOLDS_BACK}")
    program = f"{TESON.absolute()} {command} --run-dir run --health ignore"
    if command == "torchrun":
        meeting = f"--nnodes 2 --master-addr {address} --node-rank $((${{SLURMD_NODENAME#n}} - 1))"
        lines = f"exec {program} {meeting} {DDP} out steps={STEPS}"
    else:
        sets = OWN_WORKERS + TRAINING * (command == "train")
        words = [f"--set={each}" for each in sets] + [f"--listen=tcp:{address}:0", "--nodes=2"]
        words.append(str(TINY) if command == "train" else "loop.py")
        lines = f"[ $SLURMD_NODENAME != n1 ] || {program} {shlex.join(words)} &\n"
        lines += f"exec {TESON.absolute()} host --join ./run --give-up 60"
    variables = environment(GLOO_SOCKET_IFNAME=interface, HOLD="hold").items() - os.environ.items()
    exports = shlex.join(f"{name}={value}" for name, value in variables)
    script = f"cd {case.folder}\nexport {exports}\nexec >>output 2>&1\n{lines}\n"
    (case.folder / "node.sh").write_text(script)
    (case.folder / "output").touch()
    return Run(None, case.folder / "run", case.folder / "output")


def processes_by_node(case):
    """Each with its command."""
    found = {}
    for entry in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            node = re.search(rb"SLURMD_NODENAME=(n\d)", (entry / "environ").read_bytes())
            if node and (entry / "cwd").resolve() == case.folder:
                words = (entry / "cmdline").read_text().replace("\0", " ")
                found.setdefault(node[1].decode(), {})[int(entry.name)] = words
    return found


def nodes_that_run(case, pattern):
    nodes = processes_by_node(case).items()
    return {node for node, commands in nodes if re.search(pattern, "\n".join(commands.values()))}


def output_of(run):
    return "".join(each.read_text() for each in [run.output, *run.folder.glob("logs/controller*")])


def train_on(run, sessions):
    wait_until(lambda: len(events(run, "started")) == sessions, 20, lambda: output_of(run))
    reached = max([0, *(each["step"] for each in run.lines("metrics.jsonl"))])
    wait_until(lambda: run.step() > reached + 12, 20, lambda: output_of(run))


def lose_nodes_in_turn(case, run, kill):
    """Of five nodes, the first dies, then one that trains, and then the successor's is frozen."""
    train_on(run, sessions=1)
    kill("n1")
    train_on(run, sessions=2)
    (successor,) = nodes_that_run(case, "config.toml --nodes")
    kill(min(nodes_that_run(case, r"keeper|worker rank|launch\.worker") - {successor}))
    train_on(run, sessions=2)
    frozen = processes_by_node(case)[successor]
    send(frozen, signal.SIGSTOP)
    train_on(run, sessions=3)
    woken = len(run.lines("metrics.jsonl"))
    send(frozen, signal.SIGCONT)
    wait_until(lambda: successor not in processes_by_node(case), 6, lambda: output_of(run))
    (case.folder / "hold").unlink()
    wait_until((run.folder / "summary.json").exists, 60, lambda: output_of(run))
    steps = [each["step"] for each in run.lines("metrics.jsonl")]
    assert steps[woken:] == list(range(steps[woken - 1] + 1, steps[-1] + 1)), steps
    assert set(steps) == set(range(1, steps[-1] + 1)), steps
    assert [each["cause"] for each in events(run, "finished")] == ["completed"], output_of(run)
    assert "another node has taken over" in output_of(run)
    assert run.summary()["failures_total"] == len(events(run, "failure")) + 2


def assert_undisturbed_weights(case, run, command):
    if command == "torchrun":
        plain = torchrun(case, *TWO, DDP, "plain", f"steps={STEPS}")
        assert weights(output_of(run)) == weights(plain)
    elif command == "launch":
        assert sha_of(run) == sha_of(launch(case, "plain", ["loop.py"]))
    else:
        assert sha_of(run) == sha_of(case.train("plain", sets=TRAINING))
        assert run.summary()["samples_used"] == run.summary()["samples_planned"]


@pytest.mark.parametrize("command", sample(["torchrun", "launch", "train"], 1))
def test_nodes_are_lost_in_turn_in_network_namespaces(case, command):
    run = write_node_script(case, command, "10.97.54.2", "line")
    with Cluster(5, case.folder) as cluster:

        def kill(host):
            cluster.cut(host)
            cluster.kill(host)

        script = ["sh", case.folder / "node.sh"]
        nodes = [
            subprocess.Popen([*cluster.on(host), "env", f"SLURMD_NODENAME={host}", *script])
            for host in cluster.hosts
        ]
        try:
            lose_nodes_in_turn(case, run, kill)
            if command == "torchrun":
                assert sorted(node.wait(60) for node in nodes) == [-9, -9, 0, 0, 1]
        finally:
            for host, node in zip(cluster.hosts, nodes):
                cluster.kill(host)
                node.wait()
    assert_undisturbed_weights(case, run, command)


LISTENS = ["--listen=tcp:127.0.0.1:0", "--nodes=1", "--health=ignore"]


def test_a_takeover_is_a_failure_in_the_summary_the_report_and_the_metrics(case):
    run = case.start(sets=[*ENDLESS, "checkpoint.every=10"], arguments=LISTENS)
    with subprocess.Popen([TESON, "host", "--join", run.folder, "--give-up=60"]) as agent:
        try:
            run.wait_step(25)
            # An agent trusts only a lease that it has seen renewed.
            time.sleep(3)
            run.process.kill()
            run.process.wait()
            reached = run.step()
            wait_until(lambda: run.step() > reached, 60, run.text)
        finally:
            agent.terminate()
    assert run.summary()["failures_total"] == 1
    teson("report", run.folder, "--prometheus", case.folder / "metrics")
    assert 'kind="the controller was lost"} 1\n' in (case.folder / "metrics").read_text()
    (row,) = (each for each in look_at(case, run)["rows"] if "took over" in "".join(each))
    (resumed,) = events(run, "resumed")
    assert row[2].startswith("the controller was lost") and "resumed from step" in row[2], row
    assert row[3:5] == [f"{reached:,}", str(max(0, reached - resumed["step"]))], row


@pytest.mark.parametrize("nodes, status, warns", [(2, 127, True), (2, 0, False), (1, 127, False)])
def test_a_slurm_job_with_a_spare_is_warned_if_scontrol_does_not_run(case, nodes, status, warns):
    (scontrol := case.folder / "scontrol").write_text(f"#!/bin/sh\nexit {status}\n")
    scontrol.chmod(0o755)
    variables = {"PATH": f"{case.folder}:{os.environ['PATH']}", "SLURM_JOB_NUM_NODES": str(nodes)}
    run = case.start(arguments=LISTENS, env=variables)
    wait_until((run.folder / "controller").exists, 60, run.text)
    assert ("scontrol does not run here" in run.text()) == warns, run.text()


def submit(case, slurm, nodes):
    options = [f"--nodes={nodes}", "--no-kill", f"--chdir={case.folder}", "--parsable"]
    return slurm.run("sbatch", *options, "--wrap=srun --no-kill sh node.sh")


def wait_for_release(slurm, run):
    def is_released():
        return not slurm.run("squeue", "--noheader", "--states=RUNNING,PENDING")

    wait_until(is_released, 12, lambda: slurm.run("squeue") + output_of(run))


@pytest.mark.parametrize("command", sample(["launch", "train", "torchrun"], 1))
def test_nodes_are_lost_in_turn_under_slurm(case, command):
    run = write_node_script(case, command, "127.0.0.1", "lo")
    with Slurm(5, case.folder) as slurm:
        submit(case, slurm, nodes=5)
        lose_nodes_in_turn(case, run, slurm.kill_node)
        wait_for_release(slurm, run)
    assert_undisturbed_weights(case, run, command)


def test_the_manuals_batch_file_outlives_its_first_node(case):
    run = write_node_script(case, "launch", "127.0.0.1", "lo")
    page = (SOURCE / "docs/guides/clusters.md").read_text()
    section = page.split("\n## Losing the controller's node\n")[1].split("\n## ")[0]
    lines = "\n".join(re.findall(r"(?m)^    (.*)", section))
    sets = " ".join(f"--set={each}" for each in OWN_WORKERS)
    for shown, here in {
        "--nodes=17": "--nodes=3",
        "--nodes 16": f"--nodes 2 --health ignore {sets}",
        "/shared/run": "./run",
        "$(hostname)": "127.0.0.1",
        "train.py": "loop.py",
        "teson ": f"{TESON.absolute()} ",
    }.items():
        assert shown in lines
        lines = lines.replace(shown, here)
    (case.folder / "job.sbatch").write_text(f"#!/bin/bash\n{lines}\n")
    variables = [f"{name}={value}" for name, value in environment().items() - os.environ.items()]
    with Slurm(3, case.folder) as slurm:
        options = [f"--chdir={case.folder}", f"--output={run.output}"]
        slurm.run("env", *variables, "sbatch", *options, case.folder / "job.sbatch")
        train_on(run, sessions=1)
        slurm.kill_node("n1")
        train_on(run, sessions=2)
        (case.folder / "hold").unlink()
        wait_until((run.folder / "summary.json").exists, 60, lambda: output_of(run))
        wait_for_release(slurm, run)
    assert_undisturbed_weights(case, run, "launch")


def test_without_a_spare_the_job_of_a_lost_batch_host_is_requeued(case):
    run = write_node_script(case, "torchrun", "127.0.0.1", "lo")
    script = case.folder / "node.sh"
    script.write_text(re.sub(r"\$\(\(.*\)\)", "$SLURM_NODEID", script.read_text()))
    with Slurm(3, case.folder) as slurm:
        job = submit(case, slurm, nodes=2)
        train_on(run, sessions=1)
        slurm.kill_node("n1")
        lost = time.monotonic()
        (case.folder / "hold").unlink()
        wait_until(lambda: "Restarts=1" in slurm.run("scontrol", "show", "job", job), 12, run.text)
        print(f"requeued after {time.monotonic() - lost:.0f} s")
        wait_until(lambda: len(events(run, "finished")) == 2, 60, run.text)
        wait_for_release(slurm, run)
    assert_undisturbed_weights(case, run, "torchrun")


@pytest.mark.parametrize("fault", sample(["SIGKILL", "SIGSTOP"], 1))
def test_a_lost_first_pod_is_replaced_without_waiting_for_its_eviction(case, fault):
    with Kubernetes(3, case.folder) as cluster:
        sets = ["train.steps=1000000", "checkpoint.every=10", "cluster.grace_seconds=3000"]
        run = cluster.train(case, "first", "--nodes", "2", sets=sets)
        run.wait_step(25, 90)
        node = cluster.pods("first", 0)[-1]["spec"]["nodeName"]
        send(list(map(int, cluster.processes(node))), signal.Signals[fault])
        lost = time.monotonic()
        wait_until(lambda: len(events(run, "started")) == 2, 20, cluster.logs)
        print(f"replaced after {time.monotonic() - lost:.0f} s")
        wait_until(lambda: events(run, "resumed"), 20, cluster.logs)
        assert "does not answer: it is replaced" in cluster.logs(), cluster.logs()
