# ctest: parallel
"""The validation loss is measured beside training: no step waits for it, and whatever befalls its process, the value is the same."""

import os
import signal

from harness import main, wait_until

SETS = ["train.steps=60", "batch.lanes=4", "checkpoint.every=20", "train.evaluate_batches=4"]


def measured(run):
    return {line["step"]: line["loss"] for line in run.lines("events.jsonl") if line["kind"] == "evaluation"}


def process_of(run):
    """Of the evaluation; None while there is none."""
    for pid in run.processes():
        try:
            if os.readlink(f"/proc/{pid}/fd/1").endswith("/evaluation.log"):
                return pid
        except OSError:
            pass
    return None


def another_process(run, than=None):
    wait_until(lambda: process_of(run) not in (None, than), 60, run.text)
    return process_of(run)


def every_mesh_has_the_same_loss(case):
    runs = [case.train(f"r{r}s{s}", sets=SETS + [f"cluster.replicas={r}", f"cluster.shards={s}"]) for r, s in ((1, 1), (2, 2))]
    losses = [measured(run) for run in runs]
    assert losses[0][60] == losses[1][60] == runs[0].summary()["val_loss"], losses
    assert set(losses[0]) <= {20, 40, 60}, losses
    assert runs[0].summary()["val_loss_step"] == 60 and "step 60: validation loss" in runs[0].text(), runs[0].text()
    # Text of the same kind as that of training, where guessing gives ln 512 = 6.2.
    assert abs(losses[0][60] - runs[0].summary()["loss_last"]) < 0.3, runs[0].summary()


def a_killed_evaluation_begins_again(case):
    plain = case.train("plain", sets=SETS).summary()
    run = case.start("killed", sets=SETS)
    victim = None
    for _ in range(2):
        victim = another_process(run, than=victim)
        os.kill(victim, signal.SIGKILL)
    assert run.wait().status == 0, run.text()
    summary = run.summary()
    assert summary["failures"] == [] and summary["weights_sha256"] == plain["weights_sha256"], summary
    assert (summary["val_loss_step"], summary["val_loss"]) == (60, plain["val_loss"]), summary


def a_stopped_evaluation_holds_up_no_step(case):
    run = case.start(sets=SETS + ["train.steps=100000"])
    os.kill(another_process(run), signal.SIGSTOP)
    step = run.step()
    run.wait_step(step + 100)
    run.process.send_signal(signal.SIGINT)
    assert run.wait(20).status == 130, run.text()
    assert run.summary()["failures"] == [], run.summary()


def a_stopped_run_tells_the_loss_measured_last(case):
    run = case.start(sets=SETS + ["train.steps=100000", "checkpoint.every=5"])
    wait_until(lambda: measured(run), 60, run.text)
    run.process.send_signal(signal.SIGINT)
    assert run.wait(20).status == 130, run.text()
    found, summary = measured(run), run.summary()
    assert summary["val_loss_step"] == max(found) and summary["val_loss"] == found[max(found)], (summary, found)
    assert f"{summary['val_loss']:.4f} after step {summary['val_loss_step']}" in run.text(), run.text()


main(every_mesh_has_the_same_loss, a_killed_evaluation_begins_again, a_stopped_evaluation_holds_up_no_step,
     a_stopped_run_tells_the_loss_measured_last)
