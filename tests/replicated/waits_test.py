"""A replicated actor that cannot go on says why, and its waits end."""

import fcntl
import pickle
import subprocess
import threading

import pytest
from harness import HANG_SECONDS, TESON, wait_until
from learners import Learner
from namespaces import Cluster
from on_mock_gpus import PYTHON, environment
from remote_learners import Program

from teson.common.encoding import codec
from teson.replicated import training_job, worker
from teson.replicated.link import VARIABLE, Listener, Order, Request
from teson.replicated.shortage import Shortage, Verdict

pytestmark = pytest.mark.soak

IMPATIENT = """
from teson.replicated import shortage
shortage.GRACE_SECONDS = shortage.ADMISSION_SECONDS = 3
program.generator_hosts = teson.actor.this_host()
"""


def impatient_program(case, cluster, *options, variables=()):
    options = f"--hosts={','.join(cluster.hosts)}", "--interface=line", *options
    env = {"TESON_SSH": str(cluster.ssh), **dict(variables)}
    program = Program(case, "--spare-timeout=2", *options, prefix=cluster.on("login"), env=env)
    program.do(IMPATIENT)
    return program


def size(training=0, starting=0, leaving=0, drained=(), hosts_wanted=2):
    return locals()


@pytest.mark.parametrize(
    ("found", "hosts", "lost", "after_a_minute", "at_last"),
    [
        (size(training=1), 2, 1, Verdict.WAIT, Verdict.WAIT),
        (size(starting=1), 2, 1, Verdict.WAIT, Verdict.WAIT),
        (size(), 2, 1, Verdict.FAIL, Verdict.FAIL),
        (size(), 3, 1, Verdict.WAIT, Verdict.WARN),  # The lost host was not needed.
        (size(hosts_wanted=3), 2, 0, Verdict.WAIT, Verdict.FAIL),
        (size(drained=["n1"]), 1, 0, Verdict.FAIL, Verdict.FAIL),
        (size(training=2, leaving=1, drained=["n1"]), 1, 0, Verdict.WAIT, Verdict.WAIT),
        (size(training=1, leaving=1, drained=["n1"]), 1, 0, Verdict.UNDRAIN, Verdict.WAIT),
    ],
)
def test_only_a_job_that_cannot_serve_is_given_up(found, hosts, lost, after_a_minute, at_last):
    shortage = Shortage(replicas_min=1, spare_seconds=60)
    verdicts = [shortage.judge(found, hosts, lost, now) for now in (0, 60, 75, 1000)]
    assert verdicts == [Verdict.WAIT, Verdict.WAIT, after_a_minute, at_last]


def test_a_drain_without_a_spare_is_cancelled_and_a_lost_host_fails_the_calls(case):
    with Cluster(1, case.folder) as cluster:
        program = impatient_program(case, cluster)
        program.do("program.spawn(hosts); program.train(1)")
        drain = [*program.prefix, TESON.resolve(), "drain", program.run_dir, "n1"]
        done = subprocess.run(drain, capture_output=True, text=True, check=False, timeout=240)
        assert done.returncode and "the drain was cancelled" in done.stderr
        program.run.wait_text("add a spare to the program first")
        program.do("program.train(1)")

        cluster.cut("n1")  # Otherwise ssh would start another agent there.
        cluster.kill("n1")
        error = program.error_of("program.learner.add.call_one(2, rollouts(2)).get()")
        assert error.startswith("SupervisionError") and "'n1' is lost" in error, error
        assert "run the program again with --spares" in error

        program.do("program.learner.stop().get()")  # Until its job has ended, it holds the run_dir.
        program.do("program.spawn(teson.actor.this_host())")
        program.assert_trained(2)  # The failed call has had no effect.
        program.do("program.learner.add.call_one(2, rollouts(2)).get()")
        program.do("program.learner.update.call_one().get()")
        program.assert_trained(3)
        text = program.end()
        assert text.count("lacks a host") == text.count("Such calls are left out") == 1, text


def test_a_stop_ends_although_the_only_host_has_failed_its_admission(case):
    with Cluster(1, case.folder) as cluster:
        # Admission expects the bandwidth of an H100, which a mock GPU lacks.
        variables = environment(gpus=1) | {"TESON_PYTHON": str(PYTHON)}
        program = impatient_program(case, cluster, variables=variables)
        program.do("program.spawn(hosts); call = program.learner.add.call_one(0, [])")
        assert program.error_of("program.learner.update.call_one().get(1)").startswith("Timeout")
        program.do("program.learner.stop().get()")
        text = program.end()
    assert "the program has no spare: host 'n1' is unhealthy: it failed the admission" in text, text


def test_a_stop_ends_the_wait_for_an_earlier_job(case, spawn, capfd, monkeypatch):
    monkeypatch.setattr(training_job, "_QUIET_SECONDS", 1)
    (case.folder / "run/journal").mkdir(parents=True)
    with (case.folder / "run/journal/job_lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        learner = spawn(Learner)
        wait_until(lambda: "waits for an earlier job" in capfd.readouterr().err, 60, str)
        learner.stop().get(HANG_SECONDS)


def test_a_leader_drops_a_late_reply_if_another_has_led_meanwhile(monkeypatch):
    def serve(link):
        link.send_bytes(pickle.dumps(None))
        while True:
            request = Request(*codec.decode(memoryview(link.recv_bytes())))
            link.recv_bytes()
            may_reply.wait()
            link.send(Order(request.number, call=b"call").pieces())

    may_reply = threading.Event()
    listener = Listener("secret", serve)
    monkeypatch.setenv(VARIABLE, f"{listener.port} secret")
    monkeypatch.setattr(worker, "_REPLY_SECONDS", 0)
    client = worker.FrontClient()
    assert not client.exchange(Request(5, 0, True, None, b""), None)
    may_reply.set()
    monkeypatch.setattr(worker, "_REPLY_SECONDS", HANG_SECONDS)
    assert Order.of(client.exchange(Request(9, 0, True, None, b""), None)).key == 9
    listener.close()
