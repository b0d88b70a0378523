"""`teson torchrun` with torchft's groups, and with an elastic number of nodes."""

import os
import re
import signal
import subprocess

import pytest
import with_torchft
from harness import SOURCE, wait_until
from namespaces import Cluster
from torchrunning import (
    DDP,
    ENDLESS,
    LIBRARIES,
    MATCHES,
    SCRIPTS,
    TWO,
    command,
    expect,
    free_port,
    pids_of_group,
    start,
    weights,
    write_titans_data,
)

pytestmark = pytest.mark.soak

GROUPS = [SCRIPTS / "groups.py", "${replica_id}"]
HABITS = ["--replicas=2", "--set=cluster.min_replicas=2", SCRIPTS / "titan_habits.py"]
EXAMPLE = SOURCE / "examples/torchrun/torchft_train.py"


def start_groups(case, *words, overlay="", **more):
    return start(case, *words, **with_torchft.variables(overlay), **more)


def trains_with(run, replicas):
    """Waits for six further steps with so many groups, and returns the last one's number."""
    known = len(run.lines("metrics.jsonl"))

    def has_trained():
        assert run.process.poll() is None, run.text()[-6000:]
        return [each["replicas"] for each in run.lines("metrics.jsonl")[known:][-6:]] == [
            replicas
        ] * 6

    wait_until(has_trained, 300, run.text)
    return run.lines("metrics.jsonl")[-1]["step"]


def events(run, kind):
    return [event for event in run.lines("events.jsonl") if event["kind"] == kind]


def rejoined(run, times):
    wait_until(lambda: len(events(run, "rejoin")) == times or run.process.poll(), 300, run.text)
    return trains_with(run, 2)


def assert_no_step_was_repeated(run):
    steps = [line["step"] for line in run.lines("metrics.jsonl")]
    assert steps == list(range(1, len(steps) + 1)), steps


def assert_losses_are_the_scripts(case, run):
    for line in run.lines("metrics.jsonl"):
        of_groups = [float(path.read_text()) for path in case.folder.glob(f"loss{line['step']}-*")]
        assert pytest.approx(line["loss"]) in of_groups, line


@pytest.mark.forks("torch")
def test_only_the_failed_group_restarts_and_starting_over_is_stopped(case):

    def pid(group):
        return int((case.folder / f"pid{group}").read_text())

    run = start_groups(case, "--replicas=2", *GROUPS)
    trains_with(run, 2)
    survivor = pid(0)
    os.kill(pid(1), signal.SIGKILL)
    rejoined(run, 1)
    assert pid(0) == survivor
    assert_no_step_was_repeated(run)
    for each in (pid(0), pid(1)):
        os.kill(each, signal.SIGKILL)
    expect(run, 1, "the script started over")
    run = start_groups(case, "--replicas=2", "--resume=resume", *GROUPS)
    last = trains_with(run, 2) + 20
    (case.folder / f"last{last}").touch()
    first, second = weights(expect(run, 0, "weights and optimizer state match").text())
    assert first == second and run.summary()["steps"] == last, run.text()
    expect(start_groups(case, "--replicas=2", DDP, "out", name="ddp"), 2, "uses torchft")


@pytest.mark.forks("torch")
def test_a_group_survives_another_that_dies_in_mid_step(case):
    run = start_groups(case, "--replicas=2", *GROUPS)
    trains_with(run, 2)
    (case.folder / "die1").touch()
    rejoined(run, 1)
    assert (case.folder / "aborted0").exists()
    (case.folder / f"last{trains_with(run, 2) + 20}").touch()
    first, second = weights(expect(run, 0).text())
    assert first == second
    assert "not audited" not in run.text()
    assert [failure["replica"] for failure in run.summary()["failures"]] == [1], run.text()
    assert_no_step_was_repeated(run)
    assert_losses_are_the_scripts(case, run)


@pytest.mark.forks("torch")
def test_an_error_that_aborts_every_step_is_named(case):
    (case.folder / "broken").touch()
    run = start_groups(case, "--replicas=2", *GROUPS)
    run.wait_text("torchft has aborted 5 steps in a row")
    (case.folder / "broken").unlink()
    (case.folder / f"last{trains_with(run, 2) + 20}").touch()
    expect(run, 0, "The last error: no route to the peer")
    assert_losses_are_the_scripts(case, run)


@pytest.mark.forks("torch")
@pytest.mark.parametrize(("remainder", "status"), [(0, 0), (3, 1)])
def test_a_late_group_does_not_end_the_export_of_another(case, remainder, status):
    """The script saves every fifth step. Without the last one, the result may be missing."""
    (case.folder / "exporting").touch()
    (case.folder / "imports.py").write_text(
        f"import runpy, sys, torchft\nsys.path.append('{SCRIPTS}')\n"
        f"runpy.run_path('{DDP}', run_name='__main__')"
    )
    run = start_groups(case, "--replicas=2", *GROUPS)
    last = trains_with(run, 2) // 5 * 5 + 25 + remainder
    (case.folder / f"last{last}").touch()
    wait_until(lambda: len(list(case.folder.glob("done*"))) == 2, 300, run.text)
    os.kill(int((case.folder / "pid1").read_text()), signal.SIGKILL)
    wait_until(lambda: "it is behind" in run.text() or run.process.poll(), 300, run.text)
    (case.folder / "exporting").unlink()
    assert expect(run, status, "only 1 of 2 groups").summary()["steps"] == last
    assert ("none has saved the last step" in run.text()) == bool(status)
    unused = start_groups(case, "--replicas=2", "imports.py", "out", name="ddp")
    expect(unused, 2, "uses torchft")


@pytest.mark.forks("torch")
def test_a_resume_without_the_managers_step_is_located_by_the_weights(case):
    run = expect(start_groups(case, *HABITS, "resume"), 0, f"resumed from step 20 ({MATCHES}")
    assert run.summary()["steps"] == 40 and "differ" not in run.text(), run.text()


@pytest.mark.forks("torch")
def test_groups_that_load_no_weights_are_stopped(case):
    expect(start_groups(case, *HABITS, "forgets"), 1, "wrong resume: the script started over")


@pytest.mark.forks("torch")
def test_groups_that_train_apart_do_not_complete(case):
    # The first update makes the weights differ, and step 2 begins with them.
    first = "at step 2, the weights of groups 0 and 1 differ on rank 0. Training goes on"
    run = expect(start_groups(case, *HABITS, "apart"), 1, first, "the groups have trained apart")
    assert run.summary()["status"] == "failed" and run.summary()["steps"] == 40
    expect(start_groups(case, *HABITS, "apart"), 1, "the groups have trained apart")
    (case.folder / "state.pt").unlink()
    meant = expect(start_groups(case, "--audit-groups=off", *HABITS, "apart", name="meant"), 0)
    assert "differ" not in meant.text()


@pytest.mark.forks("torch")
@pytest.mark.parametrize("words", [["ddp"], ["local_sgd"], ["diloco"], ["diloco", "--fragments=2"]])
def test_the_example_loses_one_group_and_is_repeated_without_a_false_alarm(case, words):
    job = ["--replicas=2", EXAMPLE, "--commits=1000000", "--algorithm", *words]
    run = start_groups(case, *job)
    trains_with(run, 2)
    for pid in pids_of_group(case.folder, 1):
        os.kill(pid, signal.SIGKILL)
    run.wait_step(rejoined(run, 1) + 25)
    run.process.terminate()
    expect(run, 1, "compares the groups' weights")
    again = start_groups(case, *job)
    wait_until(lambda: events(again, "resumed") or again.process.poll(), 300, again.text)
    trains_with(again, 2)
    again.process.terminate()
    resume = re.search(rf"resumed from step (\d+) \({MATCHES}", expect(again, 1).text())
    assert resume and int(resume[1]) % 20 == 0, again.text()
    assert "differ" not in run.text() + again.text()


def test_the_example_rejoins_from_a_checkpoint_of_the_present_step(case):
    """torchft does not heal this group, so the checkpoint must have all of DiLoCo's state."""
    strike = """
        if step == 40 and not os.path.exists("restarted"):
            while not os.path.exists("state.pt") or torch.load("state.pt")["manager"]["step"] < 40:
                time.sleep(0.1)
            if group == 1:
                os.kill(os.getpid(), 9)
            while not os.path.exists("restarted"):
                time.sleep(0.1)
"""
    text = EXAMPLE.read_text().replace("import os\n", "import os, time\n")
    text = text.replace("\nmanager.shutdown()", strike + "manager.shutdown()")
    text = text.replace("min_replica_size=1", "min_replica_size=2")
    mark = 'if os.path.exists("state.pt"): open("restarted", "w").close()\n'
    text = text.replace("torch.seed()", mark + "torch.seed()")
    (case.folder / "train.py").write_text(text)
    words = ["train.py", "--commits=60", "--algorithm=diloco", "--fragments=2"]
    run = expect(start_groups(case, "--replicas=2", *words), 0)
    assert [event["replica"] for event in events(run, "failure")] == [1]
    assert "differ" not in run.text()


def test_groups_leave_bad_hosts_and_a_missing_one_is_not_awaited(case):
    with Cluster(4, case.folder) as cluster:
        run = on_cluster(case, cluster, *GROUPS)
        trains_with(run, 2)
        drained, unhealthy = (event["host"] for event in events(run, "placed"))
        command("drain", run.folder, drained)
        rejoined(run, 1)
        cluster.say_as_kernel(
            unhealthy, "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus."
        )
        rejoined(run, 2)
        command("drain", run.folder, unhealthy)
        command("drain", run.folder, events(run, "action")[-1]["host"])
        (case.folder / f"last{trains_with(run, 1) // 5 * 5 + 25}").touch()
        expect(run, 0, "a drained host", "an unhealthy host", "only 1 of 2 groups")
    assert_no_step_was_repeated(run)


def on_cluster(case, cluster, *words, **variables):
    options = ["--replicas=2", "--nnodes=1", "--hosts", ",".join(cluster.hosts)]
    variables |= {"TESON_SSH": cluster.ssh, "GLOO_SOCKET_IFNAME": "line"}
    variables["RES_OPTIONS"] = "attempts:0"  # These hosts have no name server.
    return start_groups(case, *options, *words, prefix=cluster.on_near(), **variables)


def test_torchtitan_loses_a_host_and_its_other_group_trains_on(case):
    write_titans_data(case)
    (case.folder / "hold").touch()
    script = [
        LIBRARIES,
        "torchtitan",
        "out",
        "--fault_tolerance.enable",
        "--checkpoint.interval=1000",
    ]
    script += ["--fault_tolerance.group_size=2", "--fault_tolerance.replica_id=${replica_id}"]
    with Cluster(3, case.folder) as cluster:
        more = {"overlay": "torchtitan_0_2", "STEPS": 10000, "HOLD": "hold"}
        run = on_cluster(case, cluster, *TWO, *script, **more)
        trains_with(run, 2)
        hosts = {event["cause"]: event["host"] for event in events(run, "placed")}
        cluster.cut(hosts["replicas 0"])
        cluster.kill(hosts["replicas 0"])
        step = rejoined(run, 1)
        run.process.terminate()
        expect(run, 1, "stopped")
    assert [failure["replica"] for failure in run.summary()["failures"]] == [0], run.text()
    assert [event["replica"] for event in events(run, "action")] == [0], run.text()
    assert_no_step_was_repeated(run)
    (saved,) = events(run, "checkpoint")
    assert saved["step"] >= step and os.path.exists(saved["cause"] + "/.metadata"), saved


@pytest.mark.forks("torch")
def test_an_elastic_job_grows_and_shrinks(case):
    meeting = ["--nnodes=1:3", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]

    def node(name):
        return start(case, *meeting, *ENDLESS, SLURMD_NODENAME=name)

    def resized(nodes, before):
        run.wait_text(f"runs on {nodes} instead of {before} nodes, with a world size of {nodes}")
        trains_with(run, 1)

    run = node("a")
    resized(1, 3)
    second = node("b")
    resized(2, 1)
    third = node("c")
    resized(3, 2)
    second.process.kill()
    resized(2, 3)
    assert "drained: c" in command("drain", run.folder, "c")
    resized(1, 2)
    assert "room for no replica" in command("drain", run.folder, "a")
    run.process.terminate()
    expect(run, 1, "stopped")
    expect(third, 1)
    resumes = [event["step"] for event in events(run, "resumed")]
    assert len(resumes) == 4 and 0 < resumes[0] < resumes[1] < resumes[2] < resumes[3], run.text()


@pytest.mark.parametrize("release", ["0.2", "nightly"])
def test_groups_connect_although_their_hostname_does_not_resolve(case, release):
    """That is so for a pod's name. The nightly also publishes its process groups' stores."""
    overlay = "nightly" if release == "nightly" else ""
    pod = ["unshare", "-run", "sh", "-c", 'hostname pod-0 && ip link set lo up && exec "$@"', "sh"]
    if subprocess.run([*pod, "true"], check=False).returncode:
        pytest.skip("user namespaces are not allowed here")
    words = ["--replicas=2", "--set=cluster.min_replicas=2", EXAMPLE, "--commits=10"]
    run = start_groups(case, *words, overlay=overlay, prefix=pod, RES_OPTIONS="attempts:0")
    assert expect(run, 0).summary()["steps"] >= 10


@pytest.mark.forks("torch")
def test_fragments_that_share_an_outer_optimizer_draw_no_false_alarm(case):
    text = EXAMPLE.read_text().replace("fragments, adamw, outer,", "fragments, adamw, shared,")
    shared = "shared = torch.optim.SGD(net.parameters(), 0.7)\n"
    (case.folder / "shared.py").write_text(text.replace("\nouter = ", f"\n{shared}outer = "))
    words = ["shared.py", "--commits=60", "--algorithm=diloco", "--fragments=2"]
    run = expect(start_groups(case, "--replicas=2", *words), 0, "compares the groups' weights")
    assert "differ" not in run.text()
