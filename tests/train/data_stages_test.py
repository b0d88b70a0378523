"""A branch with other data, or a run whose train.init_from is a run, goes on in the data."""

import json
import random

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cpu_torch]

COMMON = [
    "cluster.replicas=1",
    'data.corpus=["letters-train.txt"]',
    'data.validation=["letters-valid.txt"]',
    "data.vocabulary=300",
    "batch.lanes=2",
    "optimizer.warmup_steps=1",
    "optimizer.schedule=constant",
    "train.evaluate_batches=2",
]
BOTH = 'data.validation=["letters-valid.txt", "digits-valid.txt"]'


def samples(run):
    return [lane["sample_hash"] for line in run.lines("ledger.jsonl") for lane in line["lanes"]]


def test_a_second_stage_reads_on_and_has_a_loss_for_each_validation_entry(case):
    draw = random.Random(0)
    for name, words in (("letters", "ab cd ef gh"), ("digits", "12 34 56 78")):
        for use, count in (("train", 20_000), ("valid", 2_000)):
            text = " ".join(draw.choices(words.split(), k=count))
            (case.folder / f"{name}-{use}.txt").write_text(text)
    whole = case.train("whole", sets=[*COMMON, "train.steps=8"])
    first = case.train("first", sets=[*COMMON, "train.steps=5"])
    origin = f"--start-from={first.folder}"

    # Other validation data changes no weight.
    same = case.train("same", sets=[*COMMON, "train.steps=8", BOTH], arguments=[origin])
    assert same.summary()["weights_sha256"] == whole.summary()["weights_sha256"]

    sets = [*COMMON, "train.steps=11", "batch.lanes=1", BOTH, "checkpoint.every=2"]
    case.train("second", sets=[*sets, "data.corpus=typo.txt"], arguments=[origin], status=2)
    epochs = case.train("second", sets=[*sets, "train.epochs=2"], arguments=[origin], status=2)
    assert "train.epochs cannot count" in epochs.text()
    case.train("second", sets=sets, arguments=[origin, "--steps=7"])
    second = case.train("second", sets=sets, arguments=[origin])
    assert samples(second) == samples(whole) and "ledger" not in second.text()
    assert second.summary()["samples_used"] == whole.summary()["samples_used"]
    last = json.loads((second.folder / "logged/metrics.jsonl").read_text().splitlines()[-1])
    letters, digits = (last["metrics"][f"validation: {x}-valid.txt"] for x in ("letters", "digits"))
    assert last["step"] == 11 and letters < second.summary()["val_loss"] < digits

    mixture = 'data.corpus=["letters-train.txt weight=1", "digits-train.txt weight=1"]'
    sets = [*sets, mixture, "train.steps=20"]
    third = case.train("third", sets=sets, arguments=[f"--start-from={second.folder}"])
    assert "1 of 2 corpus entries go on" in third.text()
    later = json.loads((third.folder / "logged/metrics.jsonl").read_text().splitlines()[-1])
    assert later["metrics"]["validation: digits-valid.txt"] < digits

    tuned = case.train("tuned", sets=[*COMMON, "train.steps=3", f"train.init_from={first.folder}"])
    assert samples(first) + samples(tuned) == samples(whole)
