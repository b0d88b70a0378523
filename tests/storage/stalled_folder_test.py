"""Jobs go on while their run folder does not answer, or is nearly full."""

import contextlib
import os
import shutil
import signal
import subprocess

import launching
import pytest
import torchrunning
from harness import TESON, wait_until
from operating import two_hosts
from torchrunning import expect

pytestmark = [pytest.mark.soak, pytest.mark.waits]

# A step adds a byte to the file `steps`. The script runs until the file `end` exists.
STEP = """
import os, time, torch
os.mkdir(f"pid.{os.getpid()}")
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
def backward(value):
    model(torch.full([2], value)).square().sum().backward()
def is_last_step():
    time.sleep(0.1)
    os.truncate("steps", os.path.getsize("steps") + 1)
    return os.path.exists("end")
"""
SCRIPTS = {
    "torchrun": """
torch.distributed.init_process_group("gloo")
while not is_last_step():
    backward(1.0)
    optimizer.step()
    optimizer.zero_grad()
""",
    "launch": """
import teson
job = teson.join()
job.keep(model=model, optimizer=optimizer)
for step in job.steps(range(1, 100000)):
    job.accumulate(backward, [1.0, 2.0])
    optimizer.step()
    optimizer.zero_grad()
    os.write(2, f"line {step} {'.' * 9000}\\n".encode())
    if job.once(is_last_step):
        break
""",
}
STALLED = "does not answer; records and logs wait in memory"


@pytest.fixture
def frozen(case):
    """Mounts the run folder, and returns a context in which its file server is stopped."""
    if not shutil.which("bindfs") or os.geteuid() or not os.path.exists("/dev/fuse"):
        pytest.skip("a stalled mount needs bindfs, /dev/fuse and root")
    for name in ("server", "run"):
        (case.folder / name).mkdir()
    server = subprocess.Popen(["bindfs", "-f", "server", "run"], cwd=case.folder)

    @contextlib.contextmanager
    def freeze():
        server.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            server.send_signal(signal.SIGCONT)

    try:
        wait_until((case.folder / "run").is_mount, 10, lambda: "bindfs has not mounted")
        yield freeze
    finally:
        subprocess.run(["umount", "--lazy", case.folder / "run"], check=False)
        server.kill()
        server.wait()


@contextlib.contextmanager
def job_on_an_agent(case, command):
    """The agent is started by hand, so the controller holds a lease."""
    (case.folder / "steps").touch()
    (case.folder / "alerts").touch()
    (case.folder / "script.py").write_text(STEP + SCRIPTS[command])
    options = ["--listen=tcp:127.0.0.1:0", "--on-event=cat >>alerts"]
    if command == "launch":
        options += ["--nodes=1"]
        run = launching.start(case, "run", ["script.py"], replicas=2, options=options)
    else:
        run = torchrunning.start(case, *options, "--resume-check=warn", "script.py")
    words = [TESON.absolute(), "host", "--join", run.folder]
    with subprocess.Popen(words, cwd=case.folder, env=torchrunning.environment()) as agent:
        try:
            run.wait_step(30)
            yield run
            (case.folder / "end").touch()
            expect(run, 0, "the run folder answers again")
        finally:
            agent.kill()
    assert "unhealthy" not in run.text() and not (run.folder / "bad_hosts.tsv").exists()


def trains_on(case, run):
    steps = case.folder / "steps"
    wanted = steps.stat().st_size + 30
    wait_until(lambda: steps.stat().st_size > wanted, 30, run.text)


@pytest.mark.parametrize("command", SCRIPTS)
def test_training_goes_on_and_nothing_is_lost(case, frozen, command):
    with job_on_an_agent(case, command) as run:
        with frozen():
            run.wait_text(STALLED)
            trains_on(case, run)
            alerts = case.folder / "alerts"
            wait_until(lambda: "storage_stalled" in alerts.read_text(), 10, run.text)
        trains_on(case, run)
    steps = list(range(1, run.step() + 1))
    assert [each["step"] for each in run.lines("metrics.jsonl")] == steps
    assert not run.summary()["failures"]
    if command == "launch":
        lines = (run.folder / "logs/worker-0.log").read_text().splitlines()
        assert [int(each.split()[1]) for each in lines if each.startswith("line ")] == steps


@pytest.mark.parametrize("command", SCRIPTS)
def test_a_crash_during_the_stall(case, frozen, command):
    """A change of `teson launch`'s members must be on disk first, so that job waits."""
    with job_on_an_agent(case, command) as run:
        with frozen():
            run.wait_text(STALLED)
            os.kill(int(min(case.folder.glob("pid.*")).suffix[1:]), signal.SIGKILL)
            run.wait_text("SIGKILL")
            if command == "torchrun":
                trains_on(case, run)
        trains_on(case, run)
    assert len(run.summary()["failures"]) == 1, run.text()


def test_a_controller_that_may_have_a_successor_waits_for_its_lease(case, frozen):
    with job_on_an_agent(case, "torchrun") as run:
        words = [TESON.absolute(), "host", "--join", run.folder]
        variables = torchrunning.environment(SLURMD_NODENAME="spare")
        with subprocess.Popen(words, env=variables) as spare:
            try:
                trains_on(case, run)
                with frozen():
                    run.wait_text(STALLED)
                    assert "whether another node has taken over" not in run.text()
                    spare.send_signal(signal.SIGSTOP)
                    run.wait_text("whether another node has taken over")
            finally:
                spare.kill()
        trains_on(case, run)


def test_only_a_full_disk_of_its_own_makes_a_host_unhealthy_and_only_while_it_lasts(case):
    options, env = two_hosts(case)
    (case.folder / "run").mkdir()
    (case.folder / "ssh").write_text(
        '#!/bin/sh\nexec unshare --mount --uts sh -c \'hostname "$0"; echo $$ >"$0.pid"\n'
        '[ "$0" = n1 ] || mount -t tmpfs -o size=900M none run; exec sh -c "$1"\' "$@"\n'
    )
    mount = 'mount -t tmpfs -o size=900M none run && exec "$@"'
    words = [*options[:4], "--nnodes=1", "--no-python", "sleep", "3600"]
    prefix = ["unshare", "--mount", "sh", "-c", mount, "sh"]
    run = torchrunning.start(case, *words, prefix=prefix, **env)
    run.wait_text("host 'n2' is unhealthy: the disk of")
    run.wait_text("teson: the disk of")
    on_n2 = ["nsenter", "--mount", "--target", (case.folder / "n2.pid").read_text().strip()]
    subprocess.run([*on_n2, "mount", "-o", "remount,size=4G", run.folder], check=True)
    run.wait_text("host 'n2' is healthy again")
    run.process.send_signal(signal.SIGINT)
    assert "'n1' is unhealthy" not in run.wait().text()
