"""Stacks, alerts, the live report and pods under `teson torchrun`."""

import re
import signal
import subprocess

import pytest
from chain import events
from harness import TESON, Run, wait_until
from interpreter import PYTHON
from kubernetes import Kubernetes
from operating import RECORD, alerts, assert_live, assert_nowhere, stack_groups
from torchrunning import DDP, SCRIPTS, command, environment, expect, start

pytestmark = pytest.mark.soak

ENDLESS = ["out", "steps=100000", "pause=0.5"]


def test_stacks_show_the_rank_that_hangs_first(case):
    # Otherwise rank 0 would wait at another place, as the root of a broadcast.
    script = DDP.read_text().replace("Parallel(inner)", "Parallel(inner, broadcast_buffers=False)")
    (case.folder / "train.py").write_text(script)
    run = start(case, "--nproc-per-node=3", "train.py", "out", FAULTS="sleep:7", PYTHONPATH=SCRIPTS)
    log = run.folder / "logs/stacks.txt"
    wait_until(lambda: log.exists() and log.read_text(), 300, run.text)
    for text in (log.read_text(), command("stacks", run.folder)):
        groups = stack_groups(text)
        assert list(groups) == ["rank 2", "ranks 0-1"], text
        assert re.search("(?s)in strike.*native, rank 2:.*(sleep|select)", groups["rank 2"]), text
        assert re.search("(?s)in backward.*c10d::", groups["ranks 0-1"]), text


@pytest.mark.waits
def test_alerts_and_the_live_report_know_the_scripts_checkpoints(case):
    run = start(case, *RECORD, "--prometheus=metrics", DDP, *ENDLESS, FAULTS="kill:7")
    run.wait_step(11, 120)
    assert_live(case, run)
    run.process.send_signal(signal.SIGTERM)
    run.wait()
    assert re.search("rank 0 .*SIGKILL", alerts(case, "failure")[0]["message"])
    assert [(each["status"], each["step"]) for each in alerts(case, "end")] == [
        ("stopped", run.step())
    ]


def test_pods_run_a_script_of_two_files_with_a_secret(case):
    (code := case.folder / "code").mkdir()
    (code / "faults.py").write_text((SCRIPTS / "faults.py").read_text())
    check = 'import os\nassert os.environ["TOKEN"][::-1] == "hsifdrows"\n'
    (code / "train.py").write_text(check + DDP.read_text())
    with Kubernetes(2, case.folder) as cluster:
        cluster.kubectl("create", "secret", "generic", "tracker", "--from-literal=TOKEN=swordfish")
        options = ["--on=kubernetes", "--image=none", "--claim=shared", "--secret=tracker"]
        options += ["--set=cluster.heartbeat_ms=1000", f"--set=model.python={PYTHON}"]

        def submit(name, nodes, *words):
            folder, output = case.folder / name, case.folder / f"{name}.txt"
            ours = [TESON.absolute(), "torchrun", f"--run-dir={folder}", f"--nnodes={nodes}"]
            with output.open("w") as out:
                process = subprocess.Popen(
                    [*cluster.on_near(), *ours, *options, "code/train.py", *words],
                    stdout=out,
                    stderr=out,
                    cwd=case.folder,
                    env=environment(**cluster.environment()),
                )
            case.runs.append(Run(process, folder, output))
            return case.runs[-1]

        (run := submit("run", 2, *ENDLESS)).wait_step(7, 240)
        job = re.search("Kubernetes Job '(.*?)'", run.text())[1]
        assert "swordfish" not in cluster.kubectl("get", "jobs,pods", "--output=yaml")
        cluster.kubectl("delete", "pod", cluster.pods(job, 1)[0]["metadata"]["name"], "--now")
        wait_until(lambda: events(run, "resumed"), 240, cluster.logs)
        assert "weights and optimizer state match" in events(run, "resumed")[0]["cause"]
        # These pods share their node's ports, so a node has room for only one controller.
        cluster.kubectl("cordon", cluster.pods(job, 0)[0]["spec"]["nodeName"])
        second = expect(submit("second", 1, "other", "steps=3"), 0)
        assert second.step() == 3 and job not in second.text(), second.text()
        run.wait_step(run.step() + 1)
    assert_nowhere("swordfish", run)
