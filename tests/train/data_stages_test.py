"""A run whose train.init_from is another run goes on in the data."""

import json
import random

import pytest

pytestmark = pytest.mark.slow


def test_a_second_stage_reads_on_and_has_a_loss_for_each_validation_entry(case):
    draw = random.Random(0)
    for name, words in (("letters", "ab cd ef gh"), ("digits", "12 34 56 78")):
        for use, count in (("train", 20_000), ("valid", 2_000)):
            text = " ".join(draw.choices(words.split(), k=count))
            (case.folder / f"{name}-{use}.txt").write_text(text)
    common = ["cluster.replicas=1", 'data.corpus=["letters-train.txt"]', "data.vocabulary=300"]
    common += ["batch.lanes=2", "optimizer.warmup_steps=1", "train.evaluate_batches=2"]
    common += ['data.validation=["letters-valid.txt"]']
    whole = case.train("whole", sets=[*common, "train.steps=8"])
    first = case.train("first", sets=[*common, "train.steps=5"])

    sets = [*common, "train.steps=6", f"train.init_from={first.folder}", "batch.lanes=1"]
    sets += ['data.validation=["letters-valid.txt", "digits-valid.txt"]', "checkpoint.every=2"]
    case.train("second", sets=sets, arguments=["--steps=2"])
    second = case.train("second", sets=sets)

    def samples(run):
        return [lane["sample_hash"] for line in run.lines("ledger.jsonl") for lane in line["lanes"]]

    assert samples(first) + samples(second) == samples(whole)
    last = json.loads((second.folder / "logged/metrics.jsonl").read_text().splitlines()[-1])
    letters, digits = (last["metrics"][f"validation: {x}-valid.txt"] for x in ("letters", "digits"))
    assert last["step"] == 6 and letters < second.summary()["val_loss"] < digits
