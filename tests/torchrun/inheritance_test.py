"""What ranks and their children get from the launcher, and where the run folder goes."""

import os
import subprocess
import time

import pytest
from harness import HANG_SECONDS, TESON, wait_until
from torchrunning import DDP, MATCHES, environment, expect, free_port, start

OURS = [TESON.absolute(), "torchrun", "--set=cluster.heartbeat_ms=1000"]
SHELL = ["--no-python", "sh", "-c"]


def test_a_prompt_shows_on_a_terminal_and_gets_its_answer(case):
    ours, theirs = os.openpty()
    words = [*OURS, *SHELL, 'test -t 1 && printf "name? " && read name && echo "hello $name"']
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], theirs)
    job = subprocess.Popen(
        ["setsid", "--ctty", "--wait", *words], cwd=case.folder, env=environment(), **streams
    )
    os.close(theirs)
    shown = b""
    while b"name? " not in shown:
        shown += os.read(ours, 4096)
    os.write(ours, b"you\n")
    while b"report: " not in shown:
        shown += os.read(ours, 4096)
    assert b"hello you" in shown and job.wait(HANG_SECONDS) == 0


def test_a_background_upload_outlives_the_job_and_its_output_shows(case):
    upload = "(until [ -e go ]; do sleep 0.1; done; echo uploading; touch uploaded) &"
    run = expect(start(case, *SHELL, upload), 0)
    (case.folder / "go").touch()
    wait_until((case.folder / "uploaded").exists, HANG_SECONDS, run.text)
    wait_until(lambda: "uploading" in run.text(), HANG_SECONDS, run.text)


def test_a_read_only_directory_gets_a_run_folder_elsewhere(case):
    (case.folder / "code").mkdir()
    mount = 'mount -t tmpfs -o ro none code && cd code && "$@"'
    prefix = ["unshare", "-rm", "sh", "-c", mount, "sh"]
    if subprocess.run([*prefix, "true"], cwd=case.folder).returncode:
        pytest.skip("user namespaces are not allowed here")
    for state, status, text in [("state", 0, "state/teson/"), ("code", 2, "with --run-dir")]:
        done = subprocess.run(
            [*prefix, *OURS, *SHELL, "true"],
            cwd=case.folder,
            env=environment(XDG_STATE_HOME=case.folder / state),
            capture_output=True,
            text=True,
        )
        assert done.returncode == status and text in done.stderr, done.stderr


@pytest.fixture
def node(case):
    """Starts the launcher of a node, without --run-dir. All print to the file `output`."""
    meeting = [*OURS, "--nnodes=2", "--health=ignore", f"--master-port={free_port()}"]
    launchers = []

    def launch(rank, *words, **variables):
        with open(case.folder / "output", "a") as out:
            env = environment(PET_NODE_RANK=rank, SLURMD_NODENAME=f"n{rank}", **variables)
            streams = {"stdout": out, "stderr": out}
            launchers.append(
                subprocess.Popen([*meeting, *words], cwd=case.folder, env=env, **streams)
            )
        return launchers[-1]

    yield launch
    for each in launchers:
        each.kill()


def wait_for_output(case, *texts):
    output = (case.folder / "output").read_text
    wait_until(lambda: all(each in output() for each in texts), HANG_SECONDS, output)


@pytest.mark.slow
def test_each_node_runs_its_own_arguments_and_a_spare_those_of_the_lost_one(case, node):
    script = 'echo "rank $RANK reads $0 on $SLURMD_NODENAME"; '
    script += "[ $TORCHELASTIC_RESTART_COUNT = 1 ] || exec sleep 600"
    lost = node(1, *SHELL, script, "b")
    first = node(0, "--nproc-per-node=2", *SHELL, script, "a")
    wait_for_output(case, "rank 1 reads a on n0", "rank 2 reads b on n1")
    node(2, *SHELL, script, "c")
    lost.kill()
    wait_for_output(case, "rank 2 reads b on n2")
    assert first.wait(HANG_SECONDS) == 0


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_another_launcher_takes_over_from_a_lost_controller(case, node):
    (hold := case.folder / "hold").touch()
    launchers = [node(rank, DDP, "out", "steps=300", HOLD=hold) for rank in range(3)]
    wait_for_output(case, "and the checkpoint")
    time.sleep(5)  # An agent trusts only a lease that it has seen renewed.
    launchers[0].kill()
    wait_for_output(case, "takes over", MATCHES)
    hold.unlink()
    assert [each.wait(HANG_SECONDS) for each in launchers[1:]] == [0, 0]
