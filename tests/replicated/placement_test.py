"""A replicated actor shares its program's hosts and spares, over ssh, SLURM and Kubernetes."""

import os
import re
import signal

import pytest
from actor_programs import processes
from harness import TESON, wait_until
from kubernetes import Kubernetes
from learners import events, job_processes, lines
from namespaces import Capture, Cluster
from remote_learners import Program
from slurm import Slurm

pytestmark = pytest.mark.soak

# The generator has the last host, and the learner has the others.
SPAWN = """
program.generator_hosts = hosts.slice(hosts=len(hosts) - 1)
program.spawn(hosts.slice(hosts=slice(0, len(hosts) - 1)), {})
"""
PROGRAM_RUN = "runs/on_hosts.actors"


def over_ssh(case, cluster, *options):
    options = f"--hosts={','.join(cluster.hosts)}", "--interface=line", *options
    return Program(case, *options, prefix=cluster.on("login"), env={"TESON_SSH": str(cluster.ssh)})


def spares_of(program, count):
    def found():
        return re.findall(r"host '(\S+)' has joined as a spare", program.run.text())

    program.wait_until(lambda: len(found()) >= count)
    return found()


def test_slurm_spares_replace_a_learners_host_and_a_generators(case):
    with Slurm(5, case.folder) as slurm:
        how = {"prefix": slurm.prefix, "env": slurm.environment()}
        program = Program(case, "--nodes=3", "--spares=2", **how)
        program.do(SPAWN.format("replicas=2"))
        first_spare, second_spare = spares_of(program, 2)
        generator = program.get("program.train(2)")
        program.wait_until(lambda: len(program.learner_hosts()) == 2)
        lost, kept = program.learner_hosts()
        assert generator[0] not in (lost, kept)

        slurm.kill_node(lost)
        assert program.get("program.train(2)") == generator
        program.wait_for_hosts({kept, first_spare})
        slurm.kill_node(generator[0])
        assert program.get("program.train(2)")[0] == second_spare

        program.assert_trained(6)
        assert len(events(program.run_dir, "failure")) == 1
        assert len(events(program.run_dir, "started")) == 1
        assert not events(program.run_dir, "resumed")
        text = program.end()
    assert re.findall(r"\[learner 0\] updated with (\d)", text) == list("012345"), text


def test_a_learner_on_the_programs_host_leaves_the_allocation_to_the_program(case):
    with Slurm(2, case.folder) as slurm:
        prefix = [*slurm.prefix, "salloc", "--nodes=2"]
        program = Program(case, prefix=prefix, env=slurm.environment())
        program.do("program.spawn(teson.actor.this_host())")
        assert program.learner_hosts() == {os.uname().nodename}
        program.end()


def test_the_commands_work_on_an_idle_learner_and_borrow_a_spare(case):
    with Cluster(3, case.folder) as cluster:
        program = over_ssh(case, cluster, "--spares=1")
        program.do(SPAWN.format("replicas=1"))
        (spare,) = spares_of(program, 1)
        (own,) = program.learner_hosts()
        generator = program.get("program.train(1)")

        for run in "learner", PROGRAM_RUN:
            listing = program.teson("ps", run)
            assert "waited for calls: " in listing and "workers rank 0" in listing, listing
            assert "updated with 0" in program.teson("logs", run)
            assert "learner/report.html" in program.teson("report", run)

        program.teson("scale", PROGRAM_RUN, "--replicas=2")
        program.wait_for_hosts({own, spare})
        program.teson("scale", "learner", "--replicas=1")
        program.run.wait_text(f"gives the spare host '{spare}' back")
        assert "1 training" in program.teson("drain", PROGRAM_RUN, own)
        assert program.learner_hosts() == {spare}

        assert program.get("program.train(1)") == generator
        program.assert_trained(2)
        assert not events(program.run_dir, "failure")
        text = program.end()
    assert text.count("updated with") == 2, text
    assert not re.search("replicas \\d/\\d|not finite|skipped|teson host", text), text


@pytest.mark.parametrize(
    ("layout", "is_shared"), [("shards=2", True), ("replicas=2", False)], ids=["shared", "apart"]
)
def test_nothing_outlives_a_killed_program_and_its_successor_has_all_calls(case, layout, is_shared):
    disks = case.folder / "disks"
    run_dir = disks / "learner"
    spawn = SPAWN.format(f"{layout}, run_dir='{run_dir}'")
    with Cluster(3, case.folder, apart=None if is_shared else disks) as cluster:
        program = over_ssh(case, cluster)
        program.do(spawn + "program.train(1)")
        program.wait_until(lambda: len(program.learner_hosts()) == 2)
        program.do("program.learner.stop().get()")  # This saves a checkpoint.
        program.do(spawn + "program.train(1)")
        os.kill(program.get("os.getpid()"), signal.SIGKILL)
        wait_until(lambda: not processes(case), 60, lambda: f"left behind: {processes(case)}")
        assert len(events(run_dir, "started")) == 2

        program = over_ssh(case, cluster)
        program.do(spawn + "program.numbers = itertools.count(2)")
        program.do("program.train(1)")
        program.assert_trained(3)
        assert len(events(run_dir, "resumed")) == 2
        assert re.findall(r"updated with (\d)", program.end()) == ["2"]


@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_the_network_sees_no_secret_and_no_call(case, is_encrypted):
    with Cluster(1, case.folder) as cluster, Capture(cluster.far) as capture:
        program = over_ssh(case, cluster, *(["--encrypt"] if is_encrypted else []))
        program.do("program.spawn(hosts)")
        echo = "program.learner.echo.call_one"
        assert program.get(f"{echo}('a private prompt').get()") == "a private prompt"
        assert program.get(f"(data := os.urandom(10 << 20)) == {echo}(data).get()")
        secret = (program.run_dir / "secret").read_bytes()
        program.end()
    assert secret not in capture.seen
    assert b"a private prompt" not in capture.seen


def test_the_workers_run_in_the_programs_container(case):
    container = case.folder / "container"
    container.write_text(
        f'#!/bin/sh\nPATH={TESON.resolve().parent}:$PATH SLURMD_NODENAME=inside exec "$@"'
    )
    container.chmod(0o755)
    with Cluster(1, case.folder) as cluster:
        program = over_ssh(case, cluster, f"--container={container}")
        program.do("program.generator_hosts = hosts; program.spawn(hosts); program.train(1)")
        assert program.learner_hosts() == {"inside"}
        program.assert_trained(1)
        program.end()


def test_an_idle_learner_saves_its_calls_and_loses_no_goodput(case):
    program = Program(case)
    program.do("program.generator_hosts = hosts")
    program.do("program.spawn(hosts, replicas=2, options=['--set=checkpoint.interval=5s'])")
    program.do("program.train(1); program.generate(1)")
    steps = len(lines(program.run_dir, "metrics.jsonl"))

    def waited():
        return sum(each["stall_ms"] for each in events(program.run_dir, "waited")) / 1000

    program.wait_until(
        lambda: any(each["step"] > steps for each in events(program.run_dir, "checkpoint"))
    )
    before = waited()
    program.wait_until(lambda: waited() > before + 15)
    saved = events(program.run_dir, "checkpoint")
    program.wait_until(lambda: waited() > before + 30)
    assert events(program.run_dir, "checkpoint") == saved

    _, workers = job_processes(case)
    os.kill(workers[0], signal.SIGKILL)
    program.wait_until(lambda: events(program.run_dir, "rejoin"))
    program.end()
    program.teson("report", "learner", "--prometheus=metrics.txt")
    found = re.findall(r'part="(\w+)"} (\S+)', (case.folder / "metrics.txt").read_text())
    parts = {part: float(seconds) for part, seconds in found}
    assert parts["waiting_for_calls"] == pytest.approx(waited(), abs=2), parts
    assert parts.get("detection", 0) < 15, parts


def test_a_spare_pod_replaces_a_learners_pod(case):
    with Kubernetes(3, case.folder) as cluster:
        options = "--on=kubernetes", "--image=none", "--limits=cpu=1", "--claim=shared"
        folder = cluster.folder / "claims/shared"
        folder.mkdir(parents=True, exist_ok=True)
        how = {"prefix": cluster.on_near(), "env": cluster.environment()}
        program = Program(
            case, *options, "--nodes=2", "--spares=1", folder=folder, given=".", **how
        )
        # The program may not lose its own pod, which can be a host or the spare.
        own = program.get("host_name()")
        names = program.get("[program.in_proc(hosts.slice(hosts=i), host_name) for i in (0, 1)]")
        index = 1 if names[0] == own else 0
        program.do(f"program.generator_hosts = hosts.slice(hosts={1 - index})")
        program.do(f"program.spawn(hosts.slice(hosts={index}))")
        (spare,) = spares_of(program, 1)
        generator = program.get("program.train(2)")

        cluster.kill(names[index].partition("/")[0])
        assert program.get("program.train(1)") == generator
        assert program.learner_hosts() == {spare}
        program.assert_trained(3)
        program.end()
