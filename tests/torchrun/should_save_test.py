"""A loop that calls teson.should_save() saves on request. The reference is real torchrun."""

import random
import signal
import time

import pytest
from harness import wait_until
from interpreter import PACKAGE
from torchrunning import MATCHES, SCRIPTS, TWO, command, expect, start, torchrun, weights

pytestmark = pytest.mark.forks("torch")

ASKING = SCRIPTS / "asking.py"
ENDLESS = 100_000


def asked(case, rank):
    """Returns the steps after which the call was true on this rank."""
    file = case.folder / f"out-asked-{rank}"
    return list(map(int, file.read_text().split())) if file.exists() else []


def start_slowly(case, *words, **variables):
    (case.folder / "slow").touch()
    run = start(case, *words, **variables)
    run.wait_step(3, 300)
    return run


def newest_step(run):
    return max(line["step"] for line in run.lines("metrics.jsonl"))


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("ddp", marks=pytest.mark.slow),
        pytest.param("fsdp", marks=pytest.mark.soak),
        pytest.param("fsdp async", marks=pytest.mark.soak),
    ],
)
def test_a_preemption_loses_no_step(case, kind):
    words = [*TWO, "--snapshots=off", ASKING, "out", 300, *kind.split()]
    run = start_slowly(case, *words)
    done = newest_step(run)
    run.signal_all(signal.SIGTERM)
    expect(run, 1, "stopped")
    (saved,) = asked(case, 0)
    assert saved >= done and asked(case, 1) == [saved]

    (case.folder / "slow").unlink()
    run = expect(start(case, *words), 0, f"from step {saved} ({MATCHES}")
    plain = torchrun(case, *TWO, ASKING, "plain", 300, *kind.split(), PYTHONPATH=PACKAGE)
    assert weights(run.text()) == weights(plain)
    assert not list((case.folder / "plain").iterdir()), "under torchrun, the call is false"


@pytest.mark.slow
def test_a_script_that_failed_before_its_first_checkpoint_is_still_asked(case):
    dying = """    if step == 3 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)
    if step == 6:
        open("went-further", "w").close()
"""
    last_line = '    if os.path.exists("slow"):'
    (case.folder / "a.py").write_text(ASKING.read_text().replace(last_line, dying + last_line))
    (case.folder / "slow").touch()
    run = start(case, *TWO, "--snapshots=off", "a.py", "out", ENDLESS, PYTHONPATH=SCRIPTS)
    wait_until((case.folder / "went-further").exists, 300, run.text)
    run.process.terminate()
    expect(run, 1, "resumed from step 0", "stopped")
    (saved,) = asked(case, 0)
    assert saved >= 6 and (case.folder / f"out/{saved}").exists()


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_drain_loses_no_step(case, kind):
    ssh = case.folder / "ssh"
    ssh.write_text('#!/bin/sh\nSLURMD_NODENAME=$1 exec sh -c "$2"\n')
    ssh.chmod(0o755)
    options = ["--nnodes=2", "--hosts", "a,b,c", "--listen=tcp:127.0.0.1:0", "--snapshots=off"]
    run = start_slowly(case, *options, ASKING, "out", ENDLESS, kind, TESON_SSH=ssh)
    done = newest_step(run)
    host = next(line["host"] for line in run.lines("events.jsonl") if line["kind"] == "placed")
    assert f"drained: {host}" in command("drain", run.folder, host)
    wait_until(lambda: MATCHES in run.text(), 300, run.text)
    (saved,) = asked(case, 0)
    assert saved >= done and f"from step {saved} ({MATCHES}" in run.text()
    run.process.terminate()
    expect(run, 1, "it leaves a drained host")


@pytest.mark.soak
def test_the_ranks_agree_on_200_requests_of_the_timer(case):
    run = start(case, *TWO, "--snapshots=0", ASKING, "out", ENDLESS, "uneven")
    wait_until(lambda: len(asked(case, 0)) >= 200, 600, run.text)
    run.process.terminate()
    expect(run, 1, "stopped")
    assert asked(case, 0)[:200] == asked(case, 1)[:200]
    assert "should_save" not in run.text() and "no snapshots" not in run.text()


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_the_ranks_agree_on_200_requests_at_random_moments(case, kind):
    run = start(case, *TWO, "--snapshots=off", ASKING, "out", ENDLESS, "uneven", kind)
    run.wait_step(3, 300)
    draw = random.Random(kind)
    deadline = time.monotonic() + 600
    while len(asked(case, 0)) < 200:
        assert run.process.poll() is None and time.monotonic() < deadline, run.text()[-4000:]
        time.sleep(draw.uniform(0, 0.15))
        run.process.send_signal(signal.SIGUSR1)
    run.process.terminate()
    expect(run, 1, "stopped")
    assert asked(case, 0) == asked(case, 1) and "should_save" not in run.text()
    assert sorted(int(each.name) for each in (case.folder / "out").iterdir()) == asked(case, 0)


@pytest.mark.soak
def test_the_ranks_agree_after_one_has_skipped_a_call_and_exports_do_not_count(case):
    words = [ASKING, "out", ENDLESS, "skips_one", "exports"]
    run = start_slowly(case, *TWO, "--snapshots=2", *words)
    wait_until(lambda: len(asked(case, 0)) >= 2, 300, run.text)
    done = newest_step(run)
    run.process.terminate()
    expect(run, 1, "stopped")
    saved = max(int(each.name) for each in (case.folder / "out").iterdir())
    assert asked(case, 0) == asked(case, 1) and saved == asked(case, 0)[-1] >= done


@pytest.mark.soak
def test_a_call_on_one_rank_stays_false_with_a_warning(case):
    run = start(case, *TWO, "--snapshots=0", ASKING, "out", 50, "one_rank")
    expect(run, 0, "only 1 of 2 ranks have called teson.should_save()")
    assert asked(case, 0) == []


@pytest.mark.soak
def test_a_stop_does_not_wait_for_a_script_that_never_saves(case):
    options = ["--snapshots=off", "--set=cluster.grace_seconds=3600"]
    run = start_slowly(case, *TWO, *options, ASKING, "out", ENDLESS, "never_saves")
    run.process.terminate()
    expect(run, 1, "teson.should_save() has led to no checkpoint", "stopped")
    assert len(asked(case, 0)) == 1
