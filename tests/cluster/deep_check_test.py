"""A site's own health check, on emulated hosts. The check and the ranks write one common log."""

import os
import signal
import subprocess

import launching
import pytest
import torchrunning
from gpu_tools import write_program
from harness import ENDLESS, HANG_SECONDS, SOURCE, TESON, wait_until
from interpreter import needs_python
from namespaces import Cluster
from torchrunning import expect

# Files named after a host make its check fail, or wait.
CHECK = """cd {folder}; host=$(hostname)
echo "$host check begins" >>log
while [ -e hold-$host ]; do sleep 0.1; done
echo "$host check ends" >>log
echo 'Successfully ran diagnostic for group.'
[ ! -e broken-$host ] || {{ echo '| GPU Memory     | Fail - GPU: 3 |'; exit 226; }}
"""
# In the first attempt, rank 0 dies once the file `fault` is there, and may break its host.
RANK = """host=$(hostname)
echo "$host attempt $TORCHELASTIC_RESTART_COUNT" >>log
[ -e waits ] && [ $TORCHELASTIC_RESTART_COUNT = 0 ] || exit 0
until [ $RANK = 0 ] && [ -e fault ]; do sleep 0.1; done
[ "$(cat fault)" = host ] && touch broken-$host
kill -KILL $$
"""
EVIDENCE = (
    "is unhealthy: it failed the deep check with exit status 226; its output: "
    "Successfully ran diagnostic for group. // | GPU Memory | Fail - GPU: 3 |"
)


def options_of(case, cluster):
    check = write_program(case.folder / "site check", CHECK.format(folder=case.folder))
    return [f"--deep-check='{check}'", "--hosts", ",".join(cluster.hosts)]


def start_ranks(case, cluster, *words):
    script = write_program(case.folder / "rank", RANK)
    words = [*options_of(case, cluster), "--nnodes=2", *words, "--no-python", script]
    return torchrunning.start(case, *words, prefix=cluster.on_near(), TESON_SSH=cluster.ssh)


def touch(case, *names):
    for name in names:
        (case.folder / name).touch()


def log(case):
    touch(case, "log")
    return [line.split(" ", 1) for line in (case.folder / "log").read_text().splitlines()]


def history(case, host):
    return [event for name, event in log(case) if name == host]


def hosts_of(case, event):
    return sorted(host for host, each in log(case) if each == event)


def blamed(run):
    return [event["host"] for event in run.lines("events.jsonl") if event["kind"] == "evidence"]


CHECKED = ["check begins", "check ends"]


@pytest.mark.slow
def test_a_spare_replaces_a_host_that_fails_before_it_is_used(case):
    touch(case, "broken-n1", "hold-n3")
    with Cluster(3, case.folder) as cluster:
        run = start_ranks(case, cluster)
        wait_until(lambda: hosts_of(case, "check ends") == ["n1", "n2"], 60, run.text)
        (case.folder / "hold-n3").unlink()
        expect(run, 0, f"host 'n1' {EVIDENCE}")
    assert history(case, "n1") == CHECKED
    assert history(case, "n2") == history(case, "n3") == [*CHECKED, "attempt 0"]
    assert (run.folder / "bad_hosts.tsv").read_text().startswith("n1\t")


@pytest.mark.soak
def test_a_check_that_fails_on_most_hosts_or_hangs_blames_nobody(case):
    touch(case, "broken-n1", "broken-n2", "broken-n3", "hold-n4")
    with Cluster(5, case.folder) as cluster:
        run = start_ranks(case, cluster, "--nnodes=5", "--deep-check-timeout=10")
        expect(run, 0, "fails on 3 of 5 hosts", "Fail - GPU: 3", "no verdict on host 'n4'")
    assert hosts_of(case, "attempt 0") == cluster.hosts
    assert not blamed(run) and not (run.folder / "bad_hosts.tsv").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "fault"), [(2, "script"), (2, "host"), (3, "host")])
def test_a_suspect_is_checked_after_a_failure_and_never_beside_a_rank(case, hosts, fault):
    touch(case, "waits")
    with Cluster(hosts, case.folder) as cluster:
        run = start_ranks(case, cluster)
        wait_until(lambda: len(hosts_of(case, "attempt 0")) == 2, 60, run.text)
        wait_until(lambda: len(hosts_of(case, "check ends")) == hosts, 60, run.text)
        suspect, other = hosts_of(case, "attempt 0")
        touch(case, f"hold-{suspect}")
        (case.folder / "fault").write_text(fault)
        if hosts == 2:
            run.wait_text("waits for the deep check")
            (case.folder / f"hold-{suspect}").unlink()
        expect(run, 0, f"a failure began on host '{suspect}'")
    assert history(case, other) == [*CHECKED, "attempt 0", "attempt 1"]
    # With a spare, the job does not wait for the check. Without one, it uses the host in any case.
    rest = ["check begins"] if hosts == 3 else [*CHECKED, "attempt 1"]
    assert history(case, suspect) == [*CHECKED, "attempt 0", *rest]
    assert blamed(run) == ([suspect] if (hosts, fault) == (2, "host") else [])


@pytest.mark.soak
def test_a_check_ends_with_its_agent_and_with_the_controller(case):
    touch(case, "hold-n1", "hold-n2")
    with Cluster(2, case.folder) as cluster:
        run = start_ranks(case, cluster)
        wait_until(lambda: len(hosts_of(case, "check begins")) == 2, 60, run.text)
        run.process.send_signal(signal.SIGSTOP)  # It must neither end a check nor start an agent.
        for pid in cluster.processes("n1"):
            if os.path.realpath(f"/proc/{pid}/exe") == str(TESON.resolve()):
                os.kill(int(pid), signal.SIGKILL)
        wait_until(lambda: not cluster.processes("n1"), 60, run.text)
        run.process.kill()
        wait_until(lambda: not cluster.processes("n2"), 60, run.text)


@pytest.mark.slow
def test_teson_train_leaves_a_host_that_has_broken(case):
    with Cluster(3, case.folder) as cluster:
        run = case.start(
            "run",
            sets=[*ENDLESS, "cluster.heartbeat_ms=1000"],
            arguments=[*options_of(case, cluster), "--nodes=2"],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
        run.wait_step(3)
        wait_until(lambda: len(hosts_of(case, "check ends")) == 3, 60, run.text)
        suspect = cluster.working()[0]
        touch(case, f"broken-{suspect}")
        (worker,) = filter(cluster.is_worker, cluster.processes(suspect))
        os.kill(int(worker), signal.SIGKILL)
        run.wait_text("is unhealthy")
        assert f"host '{suspect}' {EVIDENCE}" in run.text()
        others = [host for host in cluster.hosts if host != suspect]
        wait_until(lambda: cluster.working() == others, 60, run.text)
        run.stop_after(3)
    assert hosts_of(case, "check ends") == sorted([*cluster.hosts, suspect])


ACTORS = """
import os, pathlib, queue, signal, socket
import teson.actor
from teson.actor import Actor, SupervisionError, cluster_hosts, endpoint

class Rank(Actor):
    @endpoint
    def work(self, attempt):
        host = socket.gethostname()
        with open("log", "a") as log:
            print(host, "attempt", attempt, file=log)
        if attempt == 0:
            pathlib.Path(f"broken-{host}").touch()
            os.kill(os.getpid(), signal.SIGKILL)

failures = queue.SimpleQueue()
teson.actor.unhandled_fault_hook = failures.put
for attempt in range(2):
    procs = cluster_hosts().spawn_procs()
    try:
        procs.spawn("rank", Rank).work.call_one(attempt).get()
    except SupervisionError:
        failures.get()  # A proc that is stopped before its death is reported does not count.
        procs.stop().get()
"""


@pytest.mark.slow
def test_an_actor_program_checks_its_host_before_it_is_used_and_after_a_crash(case):
    needs_python()
    (case.folder / "program.py").write_text(ACTORS)
    with Cluster(1, case.folder) as cluster:
        done = subprocess.run(
            [*cluster.on_near(), TESON, "run", *options_of(case, cluster), "program.py"],
            cwd=case.folder,
            env=torchrunning.environment(TESON_SSH=cluster.ssh),
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
        )
    assert done.returncode == 0 and "suspect the check" in done.stderr, done.stderr
    assert history(case, "n1") == [*CHECKED, "attempt 0", *CHECKED, "attempt 1"]


def test_the_only_host_is_checked_and_used_all_the_same(case):
    script = [SOURCE / "examples/launch/own_loop.py"]
    options = ["--deep-check=echo 'ECC: Fail'; exit 1", "--steps=1"]
    said = launching.launch(case, "run", script, options=options).text()
    assert "fails on the job's only host" in said and "its output: ECC: Fail" in said, said


def test_a_check_that_would_not_run_is_refused(case):
    words = ["--deep-check=true", "--health=ignore", "--no-python", "true"]
    expect(torchrunning.start(case, *words), 2, "--health observe")
