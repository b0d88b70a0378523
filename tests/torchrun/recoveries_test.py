"""One real job for each way of recovering that the manual promises. The soak has the variants."""

import re
import signal

import pytest
from harness import HANG_SECONDS, wait_until
from interpreter import PYTHON
from torchrunning import DDP, ENDLESS, MATCHES, SCRIPTS, TWO, command, expect, free_port, start

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

WAYS = SCRIPTS / "ways.py"


def test_check_passes_a_right_resume_and_fails_a_rounded_one(case):
    run = start(case, "--check", DDP, "out", "no_random")
    expect(run, 0, "match up to step 8", "check passed")
    run = start(case, "--check", DDP, "other", "half", name="wrong")
    expect(run, 1, "check failed: the state is that step's, but rounded")


def test_a_forgotten_scheduler_stops_the_job(case):
    run = start(case, DDP, "out", "no_schedule", FAULTS="kill:14")
    expect(run, 1, "wrong resume: step 12 has another learning rate")


def test_a_hang_is_shown_and_ended_by_its_limit(case):
    """The limit also holds for a healthy step, so it leaves room for a busy machine."""
    run = start(case, *TWO, "--hang-timeout=10", DDP, "out", FAULTS="sleep:14")
    run.wait_step(13, HANG_SECONDS)
    assert "in strike" in command("stacks", run.folder)
    expect(run, 0, "': hang", f"from step 10 ({MATCHES}")


def test_a_failure_during_a_save_costs_only_that_save(case):
    run = start(case, *TWO, WAYS, "writer=pickle", KILL="10:torn")
    expect(run, 0, "interrupted the last save", f"from step 5 ({MATCHES}")


def test_resume_names_the_newest_checkpoint_and_falls_back_from_a_damaged_one(case):
    words = [*TWO, "--resume=load={out/step_*}", WAYS, "layout=numbered", "resume=pattern"]
    run = start(case, *words, KILL="14:damaged")
    expect(run, 0, "does not resume with 'out/step_10'", f"from step 5 ({MATCHES}")


def test_the_ranks_of_an_inner_launcher_are_followed(case):
    run = start(case, "--no-python", PYTHON, WAYS, "spawn=fork", KILL="14:after")
    expect(run, 0, "on 2 ranks", f"from step 10 ({MATCHES}")


def test_an_elastic_job_grows_and_leaves_a_drained_host(case):
    meeting = ["--nnodes=1:2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
    words = [*meeting, "--health=ignore", *ENDLESS]

    def wait_for_resumes(count):
        wait_until(lambda: run.text().count("resumed from step") >= count, HANG_SECONDS, run.text)

    run = start(case, *words, SLURMD_NODENAME="a")
    run.wait_step(1, HANG_SECONDS)
    second = start(case, *words, SLURMD_NODENAME="b")
    wait_for_resumes(1)
    assert "drained: b" in command("drain", run.folder, "b")
    wait_for_resumes(2)
    run.process.send_signal(signal.SIGINT)
    expect(run, 1, "stopped")
    second.wait(HANG_SECONDS)
    assert re.findall(r"with a world size of (\d)", run.text())[-2:] == ["2", "1"]


def test_a_time_limit_stops_the_job_with_status_0(case):
    run = expect(start(case, "--time=2s", "--no-python", "sleep", "600"), 0)
    assert run.summary()["status"] == "stopped"


def test_a_detached_child_ends_before_the_restart(case):
    shell = (
        "flock -w 60 lock true || exit 3; test $TORCHELASTIC_RESTART_COUNT = 1 && exit; "
        "setsid flock -F lock sleep 600 & while flock -n lock true; do sleep 0.1; done; exit 1"
    )
    expect(start(case, "--max-restarts=1", "--no-python", "sh", "-c", shell), 0)


def test_accelerates_launcher_is_taken_over(case):
    pytest.importorskip("accelerate")
    words = ["--multi_gpu", "--num_processes=2", f"--main_process_port={free_port()}"]
    words += ["--no_python", "sh", "-c", 'echo "rank $RANK of $WORLD_SIZE"']
    run = start(case, *words, launcher="accelerate launch", HF_HOME="hf")
    expect(run, 0, "rank 0 of 2", "rank 1 of 2")
