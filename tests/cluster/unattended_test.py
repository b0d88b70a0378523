"""What a run needs when nobody watches it."""

import http.server
import json
import os
import re
import signal
import subprocess
import threading

import launching
import pytest
import s3
from chain import events
from harness import ENDLESS, HANG_SECONDS, SOURCE, wait_until
from interpreter import PACKAGE, PYTHON, needs, needs_python
from kubernetes import Kubernetes
from operating import (
    RECORD,
    agents_of,
    alerts,
    assert_live,
    assert_nowhere,
    stack_groups,
    teson,
    two_hosts,
    workers_of,
)
from slurm import Slurm

EXAMPLES = SOURCE / "examples/on_event"
ALONE = [*ENDLESS, "cluster.replicas=1"]
SCRIPT = """import os, time, torch, teson
from parts.width import WIDTH
assert os.environ["TOKEN"][::-1] == "hsifdrows" and os.environ["PLAIN"] == "$(POD) 'é'"
job = teson.join()
model = torch.nn.Linear(WIDTH, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job.keep(model=model, optimizer=optimizer)
for step in job.steps(range(100000)):
    job.accumulate(lambda _: model(torch.ones(WIDTH)).backward(), [0, 1])
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.2)
"""
# The deadlock is in native code, and holds the GIL.
STUCK = """import ctypes, os, teson
job, rank = teson.join(), os.environ["TESON_WORKER_RANK"]
job.map(str, range(3))
libc, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(64)
open(f"at-{rank}", "w").close()
while rank == "2":
    libc.pthread_mutex_lock(mutex)
job.map(str, range(3))
"""
VARIABLES = ["--env", "PLAIN=$(POD) 'é'"]


def check_cloud(case, name):
    needs_python()
    script = f"import runpy, sys; sys.path.append({str(PACKAGE)!r}); runpy.run_path(sys.argv[2])"
    words = [PYTHON, "-c", script, name, SOURCE / "tests/cluster/scripts/cloud_checks.py"]
    subprocess.run(words, cwd=case.folder, check=True, timeout=HANG_SECONDS)


def test_events_reach_a_failing_command_as_text(case):
    options = ["--on-event", "cat >>$FILE; no-such-program", "--env", "FILE=alerts"]
    faults = ["nan:replica=0,step=3", "kill:replica=1,step=5"]
    run = case.train(
        sets=["train.steps=12"], inject=faults, arguments=[*options, "--prometheus=metrics"]
    )
    assert [each["message"][:7] for each in alerts(case, "loss_spike")] == ["step 3:"]
    assert [each["message"][:16] for each in alerts(case, "failure")] == ["replica 1 failed"]
    assert [(each["status"], each["step"]) for each in alerts(case, "end")] == [("completed", 12)]
    assert run.text().count("status 127") == 1 and run.summary()["steps_lost"] == 0, run.text()
    gauge = f'teson_checkpoint_step{{run="tiny",folder="{run.folder.resolve()}"}} 12\n'
    assert gauge in (case.folder / "metrics").read_text()

    text = "a';touch ran;$(touch ran)`touch ran`"
    case.train("wrong", status=2, sets=[f'data.corpus="{text}"'], arguments=RECORD)
    end = alerts(case, "end")[1]
    assert end["status"] == "failed" and text in end["message"], end
    assert not (case.folder / "ran").exists()
    for given in ("TESON_NOT_SET", "a b=hidden"):
        said = case.train(status=2, arguments=["--env", given]).text()
        assert "--env" in said and "hidden" not in said, said


def test_taking_stacks_changes_no_bit(case):
    run = case.start(sets=ENDLESS)
    run.wait_step(2)
    for _ in range(3):
        groups = stack_groups(text := teson("stacks", run.folder))
        assert list(groups) in (["rank 0", "rank 1"], ["ranks 0-1"]), text
        assert "0x" not in text and text in (run.folder / "logs/stacks.txt").read_text()
    assert "teson::" in (run.folder / "logs/stacks.txt").read_text()
    assert not run.stop_after(1).summary()["failures"], run.text()
    case.assert_same_bits(run, [])
    assert "has ended" in teson("stacks", run.folder, status=1)


def test_throttled_and_damaged_requests_are_repeated(case):
    check_cloud(case, "faults")


def write_script(folder, width):
    (folder / "parts").mkdir(parents=True)
    (folder / "parts/width.py").write_text(f"WIDTH = {width}\n")
    (folder / "train.py").write_text(SCRIPT)


@pytest.mark.soak
@pytest.mark.waits
def test_a_lease_outlasts_stalled_requests(case):
    check_cloud(case, "stalled_lease")


@pytest.mark.soak
def test_profiles_and_federated_credentials_are_read(case):
    needs("boto3", "google.auth")
    check_cloud(case, "profiles")


@pytest.mark.soak
def test_keys_that_are_renewed_cost_no_checkpoint(case):
    needs("boto3")
    keys = case.folder / "keys"

    def renew(key):
        keys.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key={s3.SECRET}\n")

    with s3.serve(case.folder) as store:
        env = {name: value for name, value in store.environment.items() if "ACCESS_KEY" not in name}
        env.update(AWS_SHARED_CREDENTIALS_FILE=str(keys), AWS_CONFIG_FILE=os.devnull)
        renew(s3.WRITERS[0])
        sets = [*ALONE, "checkpoint.every=100000", "checkpoint.keep=9", f"checkpoint.dir={s3.URL}"]
        run = case.start(sets=sets, env=env, arguments=RECORD)
        for saved, key in enumerate(s3.WRITERS):
            run.wait_step(run.step() + 2)
            store.expired = s3.WRITERS[:saved]
            store.traffic.clear()
            run.process.send_signal(signal.SIGUSR1)
            wait_until(
                lambda: any(".lease" not in path for _, path, _ in store.traffic), 60, run.text
            )
            assert not alerts(case, "checkpoint_failed"), run.text()
            if key == s3.WRITERS[-1]:  # Nobody renews this one before the alert.
                wait_until(lambda: alerts(case, "checkpoint_failed"), 60, run.text)
            renew(key)
            wait_until(lambda saved=saved: len(events(run, "checkpoint")) > saved, 60, run.text)
        run.stop_after(1)
        assert len(store.steps()) == 4 and "no checkpoint of" not in run.text(), run.text()
    assert "ExpiredToken" in alerts(case, "checkpoint_failed")[0]["message"]
    assert_nowhere(s3.SECRET, run)


@pytest.mark.soak
def test_the_chat_example_posts_and_a_command_that_hangs_is_killed(case):
    posts = []

    class Chat(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response_only(200)
            self.end_headers()

    server = http.server.HTTPServer(("127.0.0.1", 0), Chat)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    env = {"WEBHOOK_URL": f"http://127.0.0.1:{server.server_port}", "no_proxy": "127.0.0.1"}
    options = ["--on-event", f"{EXAMPLES}/chat.py; sleep 600 & echo $! >>pids; wait"]
    run = case.start(sets=ALONE, inject=["nan:replica=0,step=2"], env=env, arguments=options)
    wait_until(lambda: posts, 60, run.text)
    run.stop_after(5)
    assert posts[0].startswith("tiny: loss_spike") and posts[-1].startswith("tiny: end: stopped")
    assert "the command hangs" in run.text() and not run.summary()["failures"], run.text()
    pids = (case.folder / "pids").read_text().split()
    wait_until(lambda: not any(os.path.exists(f"/proc/{pid}/exe") for pid in pids), 10, run.text)


@pytest.mark.soak
@pytest.mark.waits
def test_the_report_and_the_metrics_follow_a_living_run(case):
    write_script(case.folder, 3)
    options = [*VARIABLES, "--env=TOKEN=swordfish", "--prometheus=metrics"]
    sets = ["checkpoint.every=10"]
    assert_live(case, launching.start(case, "run", ["train.py"], sets=sets, options=options))


@pytest.mark.soak
def test_a_hang_records_the_stacks_of_all_workers(case):
    run = case.start(sets=ENDLESS, inject=["hang:replica=1,step=10"])
    log = run.folder / "logs/stacks.txt"
    wait_until(lambda: events(run, "rejoin") and log.exists(), 120, run.text)
    groups = stack_groups(log.read_text())
    assert "FaultInjector" in groups["rank 1"] and "FaultInjector" not in groups["rank 0"], groups
    assert groups["rank 1"] in events(run, "evidence")[0]["cause"]


@pytest.mark.soak
def test_stacks_show_the_script_that_hangs_first(case):
    (case.folder / "train.py").write_text(STUCK)
    run = launching.start(case, "run", ["train.py"], 3)
    wait_until(lambda: len(list(case.folder.glob("at-*"))) == 3, 180, run.text)
    groups = stack_groups(text := teson("stacks", run.folder))
    assert list(groups) == ["rank 2", "ranks 0-1"], text
    assert re.search(r"(?s)line 7 in <module>.*native, rank 2:.*mutex_lock", groups["rank 2"]), text
    assert re.search(r"(?s)line 8 in <module>.*teson::", groups["ranks 0-1"]), text
    os.kill(workers_of(run)[1]["pid"], signal.SIGSTOP)
    groups = stack_groups(text := teson("stacks", run.folder))
    assert "no stack" in groups["rank 1"] and "line 7" in groups["rank 2"], text


@pytest.mark.soak
def test_a_host_name_with_shell_characters_stays_text(case):
    name = "a';touch ran;$(touch ran)`touch ran`\""
    (scontrol := case.folder / "scontrol").write_text("#!/bin/sh\ntouch ran\n")
    scontrol.chmod(0o755)
    command = f"tee -a alerts | PATH={case.folder}:$PATH {EXAMPLES}/slurm_repair.py"
    options = ["--nodes=2", "--listen=tcp:127.0.0.1:0", "--on-event", command]
    run = case.start(sets=[*ENDLESS, *launching.PATIENT], arguments=options)
    with agents_of(run) as join:
        join("plain")
        join(name)
        for deaths in range(3):
            run.wait_step(1)
            wait_until(lambda n=deaths: len(events(run, "rejoin")) == n, 60, run.text)
            os.kill(next(w["pid"] for w in workers_of(run) if w["host"] == name), signal.SIGSEGV)
        wait_until(lambda: alerts(case, "host_faulty"), 60, run.text)
        run.stop_after(1)
    assert alerts(case, "host_faulty")[0]["hosts"] == [name] and "--on-event" not in run.text()
    assert not (case.folder / "ran").exists() and run.summary()["steps_lost"] == 0


@pytest.mark.soak
def test_each_host_tries_the_bucket(case):
    (case.folder / "slow.py").write_text("import time; time.sleep(600)")
    sets = [f"checkpoint.dir={s3.URL}", "train.device=cpu"]
    options = ["--nodes=2", "--min-nodes=1", "--listen=tcp:127.0.0.1:0", *RECORD]
    with s3.serve(case.folder) as store:
        env = store.environment
        writer = ["env", "-C", case.folder, *(f"{name}={value}" for name, value in env.items())]
        reader = [*writer, f"AWS_ACCESS_KEY_ID={s3.READER}"]
        run = launching.start(case, "run", ["slow.py"], 2, sets=sets, options=options, env=env)
        with agents_of(run) as join:
            join("n1", writer)
            join("n2", reader)
            assert run.wait().status == 2, run.text()
        assert re.search("host 'n2' cannot use the bucket.*403", run.text()), run.text()

        sets = [*ENDLESS, *launching.PATIENT, f"checkpoint.dir={s3.URL}2"]
        run = case.start("late", sets=sets, arguments=options, env=env)
        with agents_of(run) as join:
            join("n1", writer)
            run.wait_step(1)
            join("n2", reader)
            wait_until(lambda: alerts(case, "checkpoint_failed"), 60, run.text)
            run.stop_after(1)
        assert alerts(case, "checkpoint_failed")[0]["hosts"] == ["n2"]
        assert not [key for key in store.keys("run2") if "probe" in key]


@pytest.mark.soak
def test_a_damaged_checkpoint_is_not_sent_to_other_hosts(case):
    options, env = two_hosts(case)
    sets = [*ENDLESS, *launching.PATIENT, "checkpoint.every=5"]
    run = case.train(sets=[*sets, "train.steps=10"])
    path = min(max(run.folder.glob("checkpoints/inc-*")).glob("weights*.bin"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    run = case.train(sets=[*sets, "train.steps=12"], arguments=options, env=env)
    assert [each["step"] for each in events(run, "resumed")] == [5], run.text()
    assert "is damaged" in run.text() and not run.summary()["failures"], run.text()


@pytest.mark.soak
@pytest.mark.waits
def test_a_faulty_node_is_drained_and_used_again_after_its_repair(case):
    def trains(node):
        return slurm.processes(node, "python", "-m", "teson.launch.worker")

    write_script(case.folder, 3)
    with Slurm(3, case.folder) as slurm:
        # With 15, a GPU has fallen off the bus.
        env = slurm.wrap("nvidia-smi", f"[ -f {case.folder}/$SLURMD_NODENAME ] && exit 15; exit 2")
        options = ["--nodes=2", "--spares=1", f"--on-event={EXAMPLES}/slurm_repair.py"]
        options += [*VARIABLES, "--env=TOKEN=swordfish", "--set=train.device=cpu"]
        prefix = [*slurm.prefix, "env", "-C", case.folder]
        run = launching.start(case, "run", ["train.py"], 2, options=options, env=env, prefix=prefix)
        run.wait_step(2, 120)
        other, faulty = filter(trains, slurm.nodes)
        (case.folder / faulty).touch()
        wait_until(lambda: "SLURM drains it: teson: train" in run.text(), 150, run.text)
        wait_until(lambda: not trains(faulty), 60, run.text)
        (case.folder / faulty).unlink()
        slurm.run("scontrol", "update", f"nodename={faulty}", "state=resume")
        slurm.run("scontrol", "update", f"nodename={other}", "state=drain", "reason=its turn")
        wait_until(lambda: len(events(run, "rejoin")) == 2, 90, run.text)
        assert trains(faulty) and not events(run, "failure"), run.text()
        assert not (run.folder / "bad_hosts.tsv").read_text()


@pytest.mark.soak
def test_hosts_that_share_nothing_get_the_script_and_its_variables(case):
    write_script(case.folder / "code", 3)
    options, env = two_hosts(case)
    ssh, hide = case.folder / "ssh", "mount -t tmpfs none code && exec env -u TOKEN -u PLAIN sh"
    ssh.write_text(ssh.read_text().replace("exec sh", hide))
    options += [*VARIABLES, "--env=TOKEN", "--steps=2"]
    run = launching.launch(
        case, "run", ["code/train.py"], options=options, env={**env, "TOKEN": "swordfish"}
    )
    assert run.step() == 2, run.text()
    assert_nowhere("swordfish", run)


@pytest.mark.soak
def test_pods_get_the_script_and_its_secrets(case):
    write_script(case.folder / "code", 3)
    with Kubernetes(2, case.folder) as cluster:
        write_script(volume := cluster.folder / "claims/shared/code", "stale")
        cluster.kubectl("create", "secret", "generic", "tracker", "--from-literal=TOKEN=swordfish")
        options = ["--on=kubernetes", "--image=none", "--claim=shared", "--nodes=2", *VARIABLES]
        options += ["--secret=tracker", "--env=KEY"]

        def start(*words):
            env = {**cluster.environment(), "KEY": "swordfish"}
            return launching.start(
                case, "run", words, 2, options=options, env=env, prefix=cluster.on_near()
            )

        printed = start("--print", "code/train.py").wait().text()
        assert "kind: Job" in printed and not re.search("swordfish|c3dvcmRmaXNo", printed), printed
        (run := start("code/train.py")).wait_step(2, 180)
        assert "swordfish" not in cluster.kubectl("get", "jobs,pods", "--output=yaml")
        second = start("code/train.py", "--other").wait()
        assert second.status == 2 and "run.name" in second.text(), second.text()
        start("code/train.py").wait_text("Kubernetes Job 'train'")
        cluster.kubectl("delete", "pod", cluster.pods("train", 1)[0]["metadata"]["name"], "--now")
        wait_until(lambda: events(run, "rejoin"), 180, cluster.logs)
        assert "stale" in (volume / "parts/width.py").read_text()
    assert_nowhere("swordfish", run)
