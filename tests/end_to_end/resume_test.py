# ctest: parallel
"""Stopping and coming back: at any moment, in any way, the history goes on as if never stopped."""

import json
import math
import os
import random
import signal
import time

import on_device
from harness import ENDLESS, TINY, main, processes_of, wait_until

SETS = ["train.steps=60", "batch.lanes=4", "cluster.replicas=2", "checkpoint.every=10"]


def held_in(case, step, sets, name="run"):
    """A run that stays in this step: a worker hangs there, and is not expelled for ten minutes."""
    run = case.start(name, sets=sets + ["cluster.heartbeat_ms=60000"], inject=[f"hang:replica=0,step={step}"])
    wait_until((run.folder / "faults" / f"hang-replica0-step{step}-compute").exists, 60, run.text)
    run.wait_step(step - 1)
    return run


def checkpoint_now(run):
    """Asks for a checkpoint and waits for it. Gives its step."""
    def saved():
        return [line["step"] for line in run.lines("events.jsonl") if line["kind"] == "checkpoint"]
    before = saved()
    run.process.send_signal(signal.SIGUSR1)
    wait_until(lambda: saved() != before, 60, run.text)
    return saved()[-1]


def kill_nine_of_everything_resumes_to_the_same_bits(case):
    plain = case.train("plain", sets=SETS).summary()
    run = held_in(case, 26, SETS, "hit")
    for pid in list(run.processes()) + [run.process.pid]:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: f"left: {processes_of(run.folder)}")
    again = case.train("hit", sets=SETS).summary()
    assert again["weights_sha256"] == plain["weights_sha256"]
    assert again["samples_used"] == again["samples_planned"] == plain["samples_planned"]


def a_run_keeps_the_engine_that_it_began_with(case):
    run = case.start("hit", sets=SETS + ENDLESS + ["train.engine=eager"]).stop_after(12)
    config = run.folder / "config.toml"
    case.assert_same_bits(case.start("hit", sets=SETS + ENDLESS).stop_after(10), SETS + ["train.engine=eager"])
    assert 'engine = "eager"' in config.read_text()
    # A plan is that of the resume, whose eager passes need other memory than a graph.
    resumed, eager, graph = (
        json.loads(on_device.teson("plan", TINY, "--json", sets=[value]))["held_by"]
        for value in (f"run.dir={run.folder}", "train.engine=eager", "train.engine=graph")
    )
    assert resumed == eager != graph, (resumed, eager, graph)
    assert 'engine = "graph"' in (case.train("new", sets=SETS + ["train.steps=12"]).folder / "config.toml").read_text()


def a_run_keeps_the_numbers_that_auto_stood_for(case):
    small = ["cluster.replicas=1", "optimizer.warmup_steps=0"]
    config = case.train("new", sets=small + ["train.steps=2", "train.compute=auto"]).folder / "config.toml"
    has_amx = " amx_bf16 " in open("/proc/cpuinfo").read()
    assert ('compute = "bf16"' if has_amx else 'compute = "fp32"') in config.read_text(), config.read_text()
    # On whatever machine it goes on.
    case.train("kept", sets=small + ["train.steps=2", "train.compute=bf16"])
    kept = case.train("kept", sets=small + ["train.steps=4", "train.compute=auto"])
    assert kept.summary()["steps"] == 4
    assert 'compute = "bf16"' in (kept.folder / "config.toml").read_text()


def the_controllers_death_ends_all(case):
    run = case.start(sets=SETS + ["train.steps=100000"])
    run.wait_step(3)
    assert len(run.processes()) >= 3
    os.kill(run.process.pid, signal.SIGKILL)
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: f"left: {processes_of(run.folder)}")


def ctrl_c_ends_with_a_checkpoint_and_resumes(case):
    run = case.start("hit", sets=SETS + ENDLESS).stop_after(7)
    stopped = run.summary()
    assert stopped["status"] == "stopped" and 7 <= stopped["steps"] == run.step(), stopped
    resumed = case.start("hit", sets=SETS + ENDLESS).stop_after(10)
    assert resumed.summary()["steps_lost"] == 0, resumed.summary()
    case.assert_same_bits(resumed, SETS)
    # An ordinary resume says where from, and nothing that alarms.
    assert f"resumed from step {stopped['steps']} ({run.folder}/checkpoints/" in resumed.text(), resumed.text()
    assert "lighthouse:" not in resumed.text(), resumed.text()
    events = resumed.lines("events.jsonl")
    assert [line["cause"] for line in events if line["kind"] == "started"] == ["new", "resumed"], events
    assert [line["step"] for line in events if line["kind"] == "resumed"] == [stopped["steps"]], events


def a_second_ctrl_c_ends_at_once(case):
    run = held_in(case, 2, SETS)
    run.process.send_signal(signal.SIGINT)
    run.wait_text("once more ends at once")
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130, run.text()
    assert "interrupted twice" in run.text(), run.text()


def sigterm_keeps_to_the_grace_time(case):
    run = held_in(case, 2, SETS + ["cluster.grace_seconds=0.2"])
    run.process.send_signal(signal.SIGTERM)
    assert run.wait().status == 130, run.text()
    assert "no step boundary came within 0.2 s (cluster.grace_seconds)" in run.summary()["reason"], run.summary()


def a_save_that_outlasts_the_grace_time_is_named(case):
    run = case.start(sets=SETS + ["train.steps=12", "cluster.replicas=1", "cluster.grace_seconds=0.5"],
                     inject=["hang:replica=0,step=12,phase=checkpoint"])
    wait_until(lambda: "the checkpoint of step 12 is being written" in run.text(), 20, run.text)
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(20).status == 130, run.text()
    assert "the checkpoint of step 12 was not written within 0.5 s" in run.summary()["reason"], run.summary()


def signals_to_every_process_are_the_controllers(case):
    # As schedulers, service managers and `kill -TERM -1` send them.
    sets = SETS + ["train.steps=100000", "checkpoint.every=0"]

    def saved():
        return [line["step"] for line in run.lines("events.jsonl") if line["kind"] == "checkpoint"]

    for what in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        before = run.step() if case.runs else 0
        run = case.start(sets=sets)
        run.wait_step(before + 5)
        if what == signal.SIGTERM:
            for count, warning in enumerate((signal.SIGUSR1, signal.SIGUSR2), 1):
                run.signal_all(warning)
                wait_until(lambda: len(saved()) == count, 20, run.text)
                run.wait_step(saved()[-1] + 2)
        run.signal_all(what)
        assert run.wait(20).status == 130, run.text()
        summary = run.summary()
        assert summary["status"] == "stopped" and summary["failures"] == [] and summary["steps_lost"] == 0, summary
        assert saved()[-1] == summary["steps"] == run.step() > before, (saved(), summary)


def sigterm_within_saves_loses_nothing(case):
    sets = SETS + ENDLESS + ["checkpoint.every=1"]
    moments = random.Random(4)
    step = 0
    for _ in range(5):
        run = case.start("hit", sets=sets)
        run.wait_step(step + 2)
        time.sleep(moments.uniform(0, 0.1))
        run.process.send_signal(signal.SIGTERM)
        assert run.wait().status == 130, run.text()[-2000:]
        assert run.step() >= step + 2, run.text()[-2000:]
        step = run.step()
    again = case.start("hit", sets=sets).stop_after(2)
    assert again.summary()["steps_lost"] == 0, again.summary()
    case.assert_same_bits(again, SETS)


def a_stop_before_the_first_step_leaves_nothing_and_waits_for_nobody(case):
    for number, (what, is_in_step) in enumerate(((signal.SIGTERM, False), (signal.SIGINT, True), (signal.SIGTERM, True))):
        # Whichever worker is killed, the other one never ends the first step.
        run = case.start(f"run{number}", sets=SETS + ["cluster.heartbeat_ms=60000"], inject=["hang:replica=0,step=1", "hang:replica=1,step=1"])
        wait_until((run.folder / ("faults/hang-replica0-step1-compute" if is_in_step else "events.jsonl")).exists, 60, run.text)
        workers = [pid for pid, name in run.processes().items() if name == "teson-worker"]
        if what == signal.SIGTERM and workers:
            os.kill(workers[0], signal.SIGKILL)
        run.process.send_signal(what)
        assert run.wait().status == 130 and "before the first step" in run.summary()["reason"], run.text()


def sighup_ends_with_a_checkpoint(case):
    run = case.start(sets=SETS + ["train.steps=100000"])
    run.wait_step(7)
    run.process.send_signal(signal.SIGHUP)
    run.wait(20)
    assert run.status == 130 and run.summary()["status"] == "stopped", run.text()
    names = sorted(path.name for path in (run.folder / "checkpoints").iterdir())
    assert names[-1].endswith(f"{run.summary()['steps']:012}"), names


def the_controllers_death_ends_workers_that_are_loading(case):
    run = case.start(sets=SETS + ENDLESS)
    wait_until(lambda: len(run.processes()) >= 4, 20, run.text)
    run.process.kill()
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: f"left: {processes_of(run.folder)}")


def another_number_of_replicas_may_resume(case):
    case.start("hit", sets=SETS + ENDLESS).stop_after(12)
    case.assert_same_bits(case.start("hit", sets=SETS + ENDLESS + ["cluster.replicas=4"]).stop_after(10), SETS)


def a_finished_run_may_be_started_again(case):
    sets = SETS + ["train.evaluate_batches=4"]
    first = case.train(sets=sets).summary()
    again = case.train(sets=sets)
    assert "this run has done its 60 steps" in again.text() and "--start-anew" in again.text(), again.text()
    assert again.summary() == first, again.summary()
    # Where its summary was lost, it is told anew from the checkpoint.
    (again.folder / "summary.json").unlink()
    told = case.train(sets=sets).summary()
    assert told["weights_sha256"] == first["weights_sha256"] and told["steps"] == 60, told
    assert told["val_loss"] == first["val_loss"], told


def a_finished_run_may_be_extended(case):
    first = case.train(sets=SETS)
    assert "--steps 120" in case.train(sets=SETS).text()
    run = case.train(sets=SETS, arguments=["--steps", "80"])
    assert run.summary()["steps"] == 80 and run.summary()["status"] == "completed", run.summary()
    assert "length: 80 steps instead of 60; from here on the learning rate" in run.text(), run.text()
    rates = [line["learning_rate"] for line in run.lines("metrics.jsonl")]
    # Of 80 steps, 10 of them warm-up: half a cosine from 3e-3 down to a tenth of that.
    expected = [3e-3 * (0.1 + 0.45 * (1 + math.cos(math.pi * (step - 10) / 70))) for step in range(61, 81)]
    assert all(math.isclose(rate, wanted, rel_tol=1e-6) for rate, wanted in zip(rates[60:], expected, strict=True)), rates
    # Fewer than it has done: there is nothing to do, and nothing is undone.
    assert case.train(sets=SETS, arguments=["--steps", "50"]).step() == 80
    assert first.folder == run.folder


def a_run_ends_when_its_time_is_over(case):
    sets = SETS + ["optimizer.warmup_steps=0"]
    # The limit holds however little was done. The rest needs a session that has trained a while.
    for seconds in (4, 16, 64):
        began = time.monotonic()  # --time counts from the start of the command, the summary from the end of its preparations
        run = case.train(sets=sets, arguments=["--steps", "100000", "--time", f"{seconds}s"])
        summary = run.summary()
        assert summary["status"] == "stopped" and "--time" in summary["reason"] and time.monotonic() - began >= seconds, summary
        if "steps that are left" in run.text():
            break
    assert 0 < summary["steps"] < 100000, summary
    assert "parameters" in run.text() and "steps that are left" in run.text(), run.text()
    again = case.train(sets=sets, arguments=["--steps", str(summary["steps"] + 5)])
    assert f"resumed from step {summary['steps']} " in again.text() and again.summary()["steps_lost"] == 0, again.text()


def sigusr1_takes_a_checkpoint_and_goes_on(case):
    run = case.start(sets=SETS[:3] + ENDLESS + ["checkpoint.every=0"])
    run.wait_step(10)
    asked = checkpoint_now(run)
    last = run.stop_after(5).step()
    steps = [line["step"] for line in run.lines("events.jsonl") if line["kind"] == "checkpoint"]
    assert steps == [asked, last] and 10 < asked < last, steps
    assert f"checkpoint of step {steps[0]}: {run.folder}/checkpoints/" in run.text(), run.text()
    assert f"checkpoint of step {last}:" not in run.text(), run.text()


def a_checkpoint_of_another_run_is_refused(case):
    shared = f'checkpoint.dir="{case.folder / "shared"}"'
    case.train("first", sets=SETS + [shared])
    # Of the same configuration too: it would only go on with the other's work.
    run = case.train("second", status=2, sets=SETS + [shared])
    assert f"holds the checkpoints of the run in '{case.folder / 'first'}'" in run.text(), run.text()[-2000:]
    run = case.train("first", status=2, sets=SETS + [shared], arguments=["--start-anew"])
    assert "checkpoint.dir" in run.text(), run.text()[-2000:]
    (case.folder / "first").rename(case.folder / "moved")
    assert "has done its 60 steps" in case.train("moved", sets=SETS + [shared]).text()
    (case.folder / "moved").rename(case.folder / "first.old")
    run = case.train("second", status=2, sets=SETS + [shared, "train.seed=2"])
    assert "is of another run: train.seed is 1 there and 2 here" in run.text(), run.text()[-2000:]


def the_checkpoint_from_before_skipped_steps_is_kept_and_named(case):
    sets = SETS + ["checkpoint.every=5", "checkpoint.keep=1"]
    run = case.train(status=1, sets=sets, inject=[f"nan:replica=0,step={step}" for step in range(27, 37)])
    checkpoints = run.folder / "checkpoints"
    names = sorted(path.name for path in checkpoints.glob("inc-*"))
    assert [int(name[-3:]) for name in names] == [25, 35], names
    assert f"from before them is '{checkpoints / names[0]}'" in run.text(), run.text()[-2000:]
    (checkpoints / names[1]).rename(case.folder / "newer")
    again = case.train(sets=sets)
    assert "resumed from step 25" in again.text() and again.summary()["steps_skipped"] == 0, again.text()[-2000:]


def checkpoints_stay_newest_when_the_record_is_lost(case):
    sets = SETS + ["checkpoint.keep=2"]
    run = case.start(sets=sets, inject=["kill:replica=0,step=25", "kill:replica=1,step=25"])
    run.wait_step(40)
    run.process.kill()
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: "processes are left")
    (run.folder / "lighthouse.record").unlink()
    again = case.train(sets=sets)
    names = sorted(path.name for path in (run.folder / "checkpoints").iterdir())
    assert names[-1].endswith("step-000000000060"), names
    assert again.summary()["steps"] == 60, again.summary()


def a_kill_while_checkpoints_are_written_and_removed(case):
    plain = case.train("plain", sets=SETS).summary()
    sets = SETS[:3] + ["checkpoint.every=1", "checkpoint.keep=1"]
    for round_number in range(3):
        run = case.start("hit", sets=sets)
        run.wait_step(10 * (round_number + 1))
        for pid in list(run.processes()) + [run.process.pid]:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        run.process.wait()
    again = case.train("hit", sets=sets).summary()
    assert again["weights_sha256"] == plain["weights_sha256"]


def killed_after(case, step, sets):
    run = held_in(case, step + 1, sets)
    wait_until(lambda: list(run.folder.glob(f"checkpoints/inc-*{step // 10 * 10:012}/manifest.json")), 60, run.text)
    run.process.kill()
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: "processes are left")
    return run.folder / "checkpoints"


def flip_a_byte(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def a_damaged_checkpoint_is_told_kept_and_passed_over(case):
    plain = case.train("plain", sets=SETS).summary()
    sets = SETS + ["checkpoint.keep=2"]
    checkpoints = killed_after(case, 25, sets)
    newest = sorted(checkpoints.iterdir())[-1]
    flip_a_byte(newest / "weights-00000.bin")
    again = case.train(sets=sets)
    told = f"checkpoint '{newest.name}' is damaged and passed over"
    assert again.text().count(told) == 1, again.text()[-2000:]
    assert [line for line in again.lines("events.jsonl") if line["kind"] == "warning" and told in line["cause"]]
    assert (checkpoints / f"damaged-{newest.name}" / "manifest.json").exists(), list(checkpoints.iterdir())
    assert again.summary()["weights_sha256"] == plain["weights_sha256"], again.summary()


def a_checkpoint_damaged_meanwhile_is_told_by_the_workers(case):
    run = case.start(sets=SETS + ENDLESS + ["checkpoint.every=0"])
    run.wait_step(10)
    run.wait_step(checkpoint_now(run) + 2)
    (damaged,) = (run.folder / "checkpoints").glob(f"inc-*{checkpoint_now(run):012}")
    flip_a_byte(damaged / "adam_v-00000.bin")
    workers = [pid for pid, name in run.processes().items() if name == "teson-worker"]
    for what in (signal.SIGSTOP, signal.SIGKILL):  # so that neither hands its state to a new one
        for pid in workers:
            os.kill(pid, what)
    told = f"'{damaged.name}' is damaged and passed over"
    run.wait_text(told)
    assert run.stop_after(2).text().count(told) == 1, run.text()[-2000:]
    case.assert_same_bits(run, SETS)


def checkpoints_none_of_which_can_be_read_end_the_run_before_it_trains(case):
    checkpoints = killed_after(case, 25, SETS)
    names = sorted(path.name for path in checkpoints.glob("inc-*"))
    records = (checkpoints.parent / "metrics.jsonl").read_bytes()

    def refused(status, *words):
        run = case.train(status=status, sets=SETS)
        lines = [line for line in run.text().splitlines() if line.startswith("teson:")]
        assert len(lines) == 1 and all(word in lines[0] for word in (*words, "--start-anew")), lines
        assert sorted(path.name for path in checkpoints.glob("inc-*")) == names
        assert (checkpoints.parent / "metrics.jsonl").read_bytes() == records

    # The file is there, its disk is not: no reason to take an older one.
    manifest = checkpoints / names[-1] / "manifest.json"
    manifest.rename(case.folder / "manifest.json")
    manifest.symlink_to("/nowhere/at/all")
    refused(1, str(manifest), "No such file")
    (case.folder / "manifest.json").rename(manifest)
    whole = {name: (checkpoints / name / "manifest.json").read_bytes() for name in names}
    for name in names:
        (checkpoints / name / "manifest.json").write_bytes(b"")
    refused(1, names[-1], "is whole")
    for name in names:
        (checkpoints / name / "manifest.json").write_bytes(whole[name])
    assert case.train(sets=SETS).summary()["steps"] == 60


main(a_damaged_checkpoint_is_told_kept_and_passed_over, a_checkpoint_damaged_meanwhile_is_told_by_the_workers,
     checkpoints_none_of_which_can_be_read_end_the_run_before_it_trains,
     kill_nine_of_everything_resumes_to_the_same_bits, a_run_keeps_the_engine_that_it_began_with,
     a_run_keeps_the_numbers_that_auto_stood_for,
     the_controllers_death_ends_all, ctrl_c_ends_with_a_checkpoint_and_resumes,
     a_second_ctrl_c_ends_at_once, sigterm_keeps_to_the_grace_time, a_save_that_outlasts_the_grace_time_is_named,
     signals_to_every_process_are_the_controllers, sigterm_within_saves_loses_nothing,
     a_stop_before_the_first_step_leaves_nothing_and_waits_for_nobody, sighup_ends_with_a_checkpoint,
     the_controllers_death_ends_workers_that_are_loading,
     another_number_of_replicas_may_resume, a_finished_run_may_be_started_again, a_finished_run_may_be_extended,
     a_run_ends_when_its_time_is_over, sigusr1_takes_a_checkpoint_and_goes_on,
     a_checkpoint_of_another_run_is_refused, the_checkpoint_from_before_skipped_steps_is_kept_and_named, checkpoints_stay_newest_when_the_record_is_lost, a_kill_while_checkpoints_are_written_and_removed)
