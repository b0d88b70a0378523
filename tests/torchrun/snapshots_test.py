"""Snapshots change nothing but the steps that a failure repeats. The reference is real torchrun."""

import os
import pathlib
import random
import re
import signal
import subprocess
import time

import pytest
from harness import wait_until
from sweeps import amount, sample
from torchrunning import (
    DDP,
    LIBRARIES,
    MATCHES,
    SCRIPTS,
    TWO,
    expect,
    needs,
    start,
    torchrun,
    weights,
    write_titans_data,
)

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]

TRAPS = SCRIPTS / "trainer_traps.py"
USED = "; from a snapshot"
FALLS_BACK = "falls back to the script's own checkpoint: "


def snapshots(run):
    saved = [each for each in run.lines("events.jsonl") if each["kind"] == "checkpoint"]
    return [each["step"] for each in saved if "/snapshots/" in each["cause"]]


def is_as_under_torchrun(case, trap, *texts, **variables):
    run = start(case, *TWO, "--snapshots=0", TRAPS, trap, "out", **variables)
    text = expect(run, 0, *texts).text()
    plain = torchrun(case, *TWO, TRAPS, trap, "plain")
    assert weights(text) == weights(plain), text
    assert re.search("result: .*]", text)[0] == re.search("result: .*]", plain)[0]
    assert not list(run.folder.glob("snapshots/*"))
    assert "/snapshots/" not in re.sub(f"{FALLS_BACK}.*", "", text), "each one is announced"
    return run


@pytest.mark.cold
def test_no_snapshot_ends_an_epoch_or_appears_in_the_output_folder(case):
    run = is_as_under_torchrun(case, "epoch", MATCHES + USED, KILL_AFTER=16)
    assert all(step % 5 for step in snapshots(run)), snapshots(run)


def test_a_callbacks_variables_outlast_a_kill_after_the_training(case):
    is_as_under_torchrun(case, "best", "attempt 1 ended after step 60", KILL_AT_END=1)


def test_a_snapshot_never_becomes_the_best_checkpoint(case):
    is_as_under_torchrun(case, "best", USED, "best checkpoint-29", KILL_AFTER=33)


def test_a_callback_that_saves_rules_snapshots_out(case):
    texts = ["no snapshots: Average.on_save", "loses least by saving every", "from step 29"]
    assert not snapshots(is_as_under_torchrun(case, "average", *texts, KILL_AFTER=33))


def test_a_script_that_reads_its_older_checkpoint_gets_all_of_it(case):
    texts = [FALLS_BACK + "the script also reads", "from step 29"]
    is_as_under_torchrun(case, "hidden_average", *texts, KILL_AFTER=33)


def test_a_snapshot_that_changes_the_order_of_the_data_gives_way(case):
    texts = [FALLS_BACK + "a resume from one changes the data", "from step 20"]
    is_as_under_torchrun(case, "shuffle", *texts, KILL_AFTER=25)


def test_snapshots_leave_a_quota_to_the_scripts_own_checkpoints(case):
    text = "no snapshots: a disk is full"
    is_as_under_torchrun(case, "quota", text, KILL_AFTER=99, PET_MAX_RESTARTS=0)


def test_a_planned_restart_does_not_raise_the_failure_rate(case):
    run = start(case, "--check", DDP, "out", "pause=0.05")
    events = expect(run, 0, "check passed").lines("events.jsonl")
    assert [each.get("planned") for each in events if each["kind"] == "resumed"] == [True]


def test_a_snapshot_does_not_undo_what_torchtitan_has_saved_without_us(case):
    write_titans_data(case)
    (hold := case.folder / "hold").touch()
    script = [LIBRARIES, "torchtitan", "out"]
    variables = needs("torchtitan") | {"STEPS": 30}
    run = start(case, "--snapshots=0", *script, HOLD=hold, **variables)
    run.wait_text("teson keeps a snapshot")
    run.process.kill()
    wait_until(lambda: not run.processes(), 60, run.text)
    torchrun(case, *script, **variables)
    saved = {each: each.stat().st_mtime_ns for each in case.folder.glob("out/checkpoint/*/*")}
    again = start(case, "--snapshots=0", *script, **variables)
    again.wait_text(FALLS_BACK + "the job has saved a later step")
    again.wait()
    assert saved and all(each.stat().st_mtime_ns == when for each, when in saved.items())


@pytest.mark.waits
def test_by_default_none_comes_before_the_scripts_first_checkpoint(case):
    (hold := case.folder / "hold").touch()
    run = start(case, *TWO, LIBRARIES, "trainer", "out", HOLD=hold, STEPS=9999, EVERY=9000)
    run.wait_text("they begin after the script's first checkpoint")
    assert not snapshots(run)
    run.process.send_signal(signal.SIGUSR1)
    wait_until(lambda: snapshots(run), 60, run.text)
    # It outlives its controller, as after a takeover or a requeue.
    run.process.kill()
    wait_until(lambda: not run.processes(), 60, run.text)
    again = start(case, *TWO, LIBRARIES, "trainer", "out", HOLD=hold, STEPS=9999, EVERY=9000)
    again.wait_text(USED)
    assert f"from step {snapshots(run)[-1]} ({MATCHES}" in again.text()


def test_a_model_that_cannot_be_saved_trains_all_the_same(case):
    text = "no snapshots: saving one raised"
    is_as_under_torchrun(case, "unsaveable", text, KILL_AFTER=99, PET_MAX_RESTARTS=0)


def test_a_rank_that_is_lost_during_one_does_not_turn_them_off(case):
    run = start(case, *TWO, "--snapshots=0", TRAPS, "lost_peer", "out", KILL_AFTER=99)
    assert "saving one raised" not in expect(run, 0).text()
    (failure,) = run.summary()["failures"]
    assert failure["step"] < 29 and re.fullmatch("rank 1 .*SIGKILL", failure["cause"]), failure


SABOTAGES = {
    "flipped": ("printf x | dd of=$(ls c*/*.safetensors) bs=1 seek=700 conv=notrunc", "is damaged"),
    "missing": ("rm c*/rng_state_1.pth", "No such file"),
    "taken_back": ("rm -r ../../../out/checkpoint-29", "has been deleted since"),
}


@pytest.mark.parametrize("name", sample(list(SABOTAGES), 1))
def test_an_unfit_snapshot_gives_way(case, name):
    sabotage, text = SABOTAGES[name]
    # Without any checkpoint, the script starts over as it would under torchrun.
    check = "warn" if name == "taken_back" else "stop"
    variables = {"KILL_AFTER": 33, "SABOTAGE": sabotage, "PET_RESUME_CHECK": check}
    is_as_under_torchrun(case, "best", FALLS_BACK, text, **variables)


@pytest.mark.cold
def test_a_full_tmpfs_costs_only_time(case):
    mount = 'mount -t tmpfs -o size=16k none /dev/shm && exec "$@"'
    prefix = ["unshare", "--mount", "sh", "-c", mount, "sh"]
    if subprocess.run([*prefix, "true"], check=False).returncode != 0:
        pytest.skip("a small /dev/shm needs mount namespaces")
    is_as_under_torchrun(case, "epoch", USED, "/dev/shm lacks room", KILL_AFTER=16, prefix=prefix)


def test_another_script_is_told_why_it_gets_none(case):
    run = start(case, "--snapshots=0", DDP, "out", "pause=0.05")
    expect(run, 0, "no snapshots: they need a Trainer", "loses least by saving every")


def processes_on(case, host):
    found = {}
    for entry in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            variables = (entry / "environ").read_bytes().decode(errors="replace").split("\0")
        except OSError:
            continue
        if {f"SLURMD_NODENAME={host}", f"HOLD={case.folder}/hold"} <= set(variables):
            found[int(entry.name)] = "LOCAL_RANK=0" in variables
    return found


FRAMEWORKS = {
    "ddp": ("trainer", {}),
    "fsdp": ("trainer_fsdp", {}),
    "zero2": ("deepspeed", {"ZERO_STAGE": 2}),
    "zero3": ("deepspeed", {"ZERO_STAGE": 3}),
    "torchtitan": ("torchtitan", {}),
}


@pytest.mark.parametrize("name", sample(list(FRAMEWORKS), 2))
def test_random_kills_repeat_few_steps_and_change_nothing(case, name):
    """Every third takes a whole host. A step takes 0.3 s, and a snapshot is due each second."""
    library, variables = FRAMEWORKS[name]
    kills = int(os.environ.get("KILLS", amount(sampled=3, whole=30)))
    variables = variables | {"STEPS": 40 + 20 * kills, "EVERY": 47}
    if not library.startswith("trainer"):
        variables |= needs(library)
    more = ["--checkpoint.interval=47"] if library == "torchtitan" else []
    write_titans_data(case)
    (hold := case.folder / "hold").touch()
    (ssh := case.folder / "ssh").write_text('#!/bin/sh\nSLURMD_NODENAME=$1 exec sh -c "$2"\n')
    ssh.chmod(0o755)
    options = ["--nnodes=2", "--hosts=a,b", "--listen=tcp:127.0.0.1:0", "--health=ignore"]
    script = [LIBRARIES, library, "out", *more]
    run = start(case, *options, "--snapshots=1", *script, HOLD=hold, TESON_SSH=ssh, **variables)
    draw = random.Random(name)
    for kill in range(1, kills + 1):
        # A run ends after ten kills without a new step, however busy the machine is.
        before = snapshots(run)
        wait_until(lambda before=before: snapshots(run) != before, 120, run.text)
        time.sleep(draw.uniform(0, 2))
        for pid, is_rank in processes_on(case, draw.choice("ab")).items():
            if is_rank or kill % 3 == 0:
                subprocess.run(["kill", f"-{signal.SIGKILL:d}", str(pid)], check=False)
        wait_until(lambda n=kill: run.text().count(MATCHES) == n, 120, run.text)
    hold.unlink()
    text = expect(run, 0, USED).text()
    assert "differs" not in text and FALLS_BACK not in text, text
    steps = [each["step"] for each in run.lines("metrics.jsonl")]
    repeated = [before - after + 1 for before, after in zip(steps, steps[1:]) if after <= before]
    print("repeated steps:", repeated)
    assert max(repeated) <= 12, repeated  # The script's own saves would repeat up to 47.
    plain = torchrun(case, *TWO, LIBRARIES, library, "plain", *more, **variables)
    assert weights(text) == weights(plain), text

    def files(folder):
        return sorted(each.relative_to(folder) for each in folder.glob("checkpoint*/**/*"))

    assert files(case.folder / "out") == files(case.folder / "plain")
    assert not list(run.folder.glob("snapshots/*"))
