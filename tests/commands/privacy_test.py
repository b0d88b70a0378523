"""With default settings, other users and the network learn nothing of a run."""

import json
import os
import re
import socket
import stat
import subprocess
import threading

import launching
import pytest
import torchrunning
from harness import HANG_SECONDS, TESON
from interpreter import PYTHON, needs_python
from namespaces import Capture, Cluster
from torchrunning import expect

from teson.storage.mirror import public_config

PLANTED = "made-up-token-0123456789"
LOOP = """
import torch, teson
job = teson.join()
net = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
job.keep(net=net, optimizer=optimizer)
for step in job.steps(range(6)):
    job.accumulate(lambda _: net(torch.ones(2)).sum().backward(), [0])
    optimizer.step()
    optimizer.zero_grad()
"""
# The secret is in the state that a replacement gets, in the items' values and side effects, and in
# a line of code. The gradient is a text too, which shows that the recording has the workers' bytes.
TELLING = f"""
import os, sys, torch, teson
job, weight = teson.join(), torch.ones(64, requires_grad=True)
job.keep(weight=weight, headers=(headers := {{}}))
gradient = torch.frombuffer(bytearray(b"a plain gradient" * 16), dtype=torch.float32)
seen = []
def backward(number):
    (weight * gradient * (number == 0)).sum().backward()
    seen.append(open("token").read())
    return seen[-1]
for step in job.steps(range(6)):
    headers["Authorization"] = job.once(lambda: open("token").read() + os.environ["MY_TOKEN"])
    job.accumulate(backward, [0, 1, 2, 3] if "{PLANTED}" else [])
    weight.grad = None
    print(headers, sys.argv)
"""


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(("share", "expected"), [("", 0o700), ("1", 0o755)])
def test_a_run_folder_is_private_unless_it_is_shared(case, exists, share, expected):
    if exists:
        (case.folder / "run").mkdir()
    words = ["--no-python", "sh", "-c", "mkdir out", "sh", "--hf_token", PLANTED]
    run = expect(torchrunning.start(case, *words, TESON_SHARE=share), 0)
    assert mode_of(run.folder) == expected
    assert mode_of(case.folder / "out") == 0o755, "the script's own outputs follow the umask"
    assert PLANTED not in (run.folder / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_only_the_private_configuration_holds_a_scripts_arguments(case):
    pytest.importorskip("obstore")
    (case.folder / "train.py").write_text(LOOP)

    def launch(*words):
        options = ["--set", f"checkpoint.dir={case.folder}/checkpoints"]
        return torchrunning.start(case, *options, *words, launcher="launch")

    run = expect(launch("--steps=3", "train.py", "--db", f"é:{PLANTED}"), 0)
    assert mode_of(run.folder) == mode_of(case.folder / "checkpoints") == 0o700
    files = [*run.folder.rglob("*"), *case.folder.glob("checkpoints/**/*")]
    holders = [each for each in files if each.is_file() and PLANTED.encode() in each.read_bytes()]
    assert holders == [run.folder / "config.toml"]

    # A bucket's copy of the configuration has the manifest's digest, and still resumes.
    public = public_config(holders[0].read_text())
    (manifest,) = case.folder.glob("checkpoints/*/manifest.json")
    (line,) = (each for each in public.splitlines() if each.startswith("command = "))
    assert json.dumps(line)[1:-1] in manifest.read_text()
    holders[0].write_text(public)
    expect(launch("train.py", "--db", "another"), 2, "script.command")
    expect(launch("train.py", "--db", f"é:{PLANTED}"), 0, "resumed from step 3")


@pytest.mark.soak
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("share", ["", "1"])
def test_a_second_user_can_read_nothing_of_a_run(case, share):
    case.folder.chmod(0o755)
    (case.folder / "train.py").write_text(LOOP)
    variables = {"TESON_SHARE": share}
    sets = [f"checkpoint.dir={case.folder}/checkpoints"]
    launching.launch(case, "run", ["train.py", PLANTED], sets=sets, env=variables)
    (case.folder / "records.txt").write_text("".join(f"{n} {PLANTED}\f" for n in range(2000)))
    sets = [f"data.corpus={case.folder}/records.txt", f"data.prepared={case.folder}/prepared"]
    case.train("other", sets=[*sets, "data.vocabulary=260"], arguments=["--steps=2"], env=variables)

    words = ["find", ".", "-mindepth", "2", "-type", "f", "-readable"]
    nobody = {"user": 65534, "group": 65534, "extra_groups": []}
    found = subprocess.run(words, cwd=case.folder, capture_output=True, text=True, **nobody).stdout
    folders = set(re.findall(r"^\./([^/]+)", found, re.M))
    assert folders >= {"run", "checkpoints", "other", "prepared"} if share else not folders, found


@pytest.mark.soak
@pytest.mark.parametrize("layout", [["--replicas=2"], ["--replicas=2", "--shards=2"]])
def test_a_recording_of_a_launched_script_on_two_hosts_holds_no_secret(case, layout):
    (case.folder / "train.py").write_text(TELLING)
    (case.folder / "token").write_text(PLANTED[::-1])
    with Cluster(2, case.folder) as cluster, Capture(cluster.far) as capture:
        run = launching.launch(
            case,
            "run",
            ["train.py", "--key", PLANTED],
            replicas=None,
            options=[*layout, "--hosts", ",".join(cluster.hosts), "--env=MY_TOKEN"],
            sets=launching.WAITING,
            inject=["kill:replica=1,step=3"],
            env={"TESON_SSH": str(cluster.ssh), "MY_TOKEN": PLANTED},
            prefix=cluster.on_near(),
        )
    assert "is back" in run.text() and PLANTED[::-1] + PLANTED in run.text(), run.text()
    assert b"a plain gradient" in capture.seen
    for secret in (PLANTED, PLANTED[::-1], (run.folder / "secret").read_text().strip()):
        assert secret.encode() not in capture.seen, secret


def test_printed_manifests_hold_no_secret_and_pods_need_a_home_for_their_results(case):
    (case.folder / "train.py").write_text(LOOP)
    (kubectl := case.folder / "kubectl").write_text("#!/bin/sh\n")  # It finds no Job.
    kubectl.chmod(0o755)
    variables = os.environ | {"PATH": f"{case.folder}:{os.environ['PATH']}"}

    def launch(*words):
        words = [
            TESON,
            "launch",
            "--on=kubernetes",
            "--image=none",
            "--nodes=2",
            *words,
            "train.py",
        ]
        return subprocess.run(words, cwd=case.folder, env=variables, capture_output=True, text=True)

    printed = launch("--dry-run", "--claim=shared")
    assert "kind: Secret" in printed.stdout and not re.search("[0-9a-f]{64}", printed.stdout)
    assert "kubectl patch secret train " in printed.stderr
    refused = launch()
    assert refused.returncode == 2 and "--no-claim" in refused.stderr, refused.stderr


class Relay:
    """Passes connections on to a port of this host, and records their bytes."""

    def __init__(self, port):
        self.seen = bytearray()
        self.listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.serve, args=[port], daemon=True).start()

    def serve(self, port):
        while True:
            near = self.listener.accept()[0]
            far = socket.socket()
            if far.connect_ex(("127.0.0.1", port)):
                near.close()
                far.close()
                continue
            for ends in (near, far), (far, near):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, target):
        try:
            while data := source.recv(1 << 16):
                self.seen += data
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            pass


@pytest.mark.slow
def test_a_variable_reaches_another_host_encrypted(case):
    needs_python()
    (case.folder / "program.py").write_text(
        "import os\n"
        "from teson.actor import Actor, cluster_hosts, endpoint\n"
        "class Reader(Actor):\n"
        "    @endpoint\n"
        "    def read(self): return os.environ['MY_TOKEN']\n"
        "print(cluster_hosts().spawn_procs().spawn('reader', Reader).read.call_one().get())\n"
    )
    relay = Relay(port := torchrunning.free_port())
    variables = os.environ | {"TESON_JOB_SECRET": os.urandom(32).hex(), "TESON_PYTHON": str(PYTHON)}
    address = f"tcp:127.0.0.1:{relay.listener.getsockname()[1]}"
    words = ["run", "--nodes=1", f"--listen=tcp:127.0.0.1:{port}", "--env=MY_TOKEN", "program.py"]
    options = {"cwd": case.folder, "text": True}
    with subprocess.Popen([TESON, "host", "--join", address], env=variables, **options) as agent:
        try:
            variables["MY_TOKEN"] = PLANTED
            printed = subprocess.check_output(
                [TESON, *words], env=variables, timeout=HANG_SECONDS, **options
            )
        finally:
            agent.terminate()
    assert PLANTED in printed and relay.seen and PLANTED.encode() not in relay.seen
