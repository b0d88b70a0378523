# ctest: parallel
"""`teson replay` and `teson diff`. replay_soak.py has the other kinds of model and layout."""

import json
import os
import subprocess

from harness import HANG_SECONDS, TESON, main

SMALL = ["train.steps=6", "optimizer.warmup_steps=1", "cluster.replicas=1", "batch.sequences=2"]


def teson(case, *words, status=0, env=None, typed=""):
    done = subprocess.run(
        [TESON.absolute(), *map(str, words)],
        cwd=case.folder,
        env=os.environ | (env or {}),
        input=typed,
        capture_output=True,
        text=True,
        timeout=5 * HANG_SECONDS,
        check=False,
    )
    assert done.returncode == status, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def write_records(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def assert_differs(case, first, second, step, cause):
    said = teson(case, "diff", first, second, status=1).stdout
    assert said.startswith(f"The runs first differ at step {step}.\n  {cause}"), said
    return said


def diff_names_the_first_step_and_the_cause(case):
    run = case.train("a", sets=SMALL)
    case.train("layout", sets=[*SMALL, "cluster.shards=2", "cluster.share=weights"])
    assert teson(case, "diff", "a", "layout").stdout.startswith("No difference in the 6 steps")
    case.train("rate", sets=[*SMALL, "optimizer.cooldown_steps=2"])
    assert_differs(case, "a", "rate", 5, "configuration: optimizer.cooldown_steps: 0 vs 2")
    case.train("skips", sets=[*SMALL, "data.skip_batches=4"])
    assert_differs(case, "a", "skips", 4, "samples: batch 4 vs 5")

    # Another machine gives other bits.
    steps, events = run.lines("metrics.jsonl"), run.lines("events.jsonl")
    steps[2]["gradient_digest"] = "0123456789abcdef"
    write_records(run.folder / "metrics.jsonl", steps)
    assert_differs(case, "a", "layout", 3, "arithmetic")
    next(each for each in events if each["kind"] == "hardware")["cause"] = "abacus\x1b[2J"
    write_records(run.folder / "events.jsonl", events)
    assert_differs(case, "a", "layout", 3, 'hardware class: "abacus [2J" vs "arithmetic')
    done = teson(case, "replay", "a", "--step", 4, "--json", status=1)
    assert "does not give the run's bits" in done.stderr and "abacus" in done.stderr, done.stderr
    assert json.loads(done.stdout)["same_bits"] is False

    # An earlier release has written neither.
    for step in steps:
        del step["gradient_digest"]
    write_records(run.folder / "metrics.jsonl", steps)
    write_records(run.folder / "events.jsonl", [e for e in events if e["kind"] != "hardware"])
    assert "by loss and ledger" in teson(case, "diff", "a", "layout").stdout
    assert_differs(case, "a", "skips", 4, "samples")

    for words, refusal in (
        (["diff", "a", "nowhere"], "'nowhere' holds no run"),
        (["replay", "a", "--step", 7], "its last step is 6"),
        (["replay", "a", "--step", 2, "--set", "train.threads=2"], "train.threads was 1"),
        (["replay", "a", "--step", 1, "--debug"], "--debug is for Python models"),
    ):
        assert refusal in teson(case, *words, status=2).stderr


def replay_tells_its_controller_where_it_starts(case):
    """Otherwise the controller holds back every step while it waits for the earlier ones."""
    case.train("a", sets=[*SMALL, "checkpoint.every=4"])
    said = teson(case, "replay", "a", "--step", 5).stderr
    assert "resumed from step 4 " in said, said


if __name__ == "__main__":
    main(diff_names_the_first_step_and_the_cause, replay_tells_its_controller_where_it_starts)
