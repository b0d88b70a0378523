# ctest: parallel
"""checkpoint.dir in a bucket. storage_soak.py has the longer cases."""

from __future__ import annotations

import shutil
import subprocess

import s3
from harness import HANG_SECONDS, TESON, main

SMALL = ["train.steps=12", "optimizer.warmup_steps=2", "optimizer.decay_steps=8"]
SETS = [*SMALL, "checkpoint.every=4", f"checkpoint.dir={s3.URL}"]


def teson(store, *arguments, status=0):
    words, environment = [TESON.absolute(), *map(str, arguments)], store.environment
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=HANG_SECONDS, env=environment, check=False
    )
    assert done.returncode == status, done
    return done.stdout + done.stderr


def assert_same_history(run, plain):
    found, expected = run.summary(), plain.summary()
    for key in ("weights_sha256", "samples_used", "samples_planned", "loss_first", "loss_last"):
        assert found[key] == expected[key], (key, found, expected, run.text())
    losses = [{s["step"]: s["loss"] for s in each.lines("metrics.jsonl")} for each in (run, plain)]
    assert losses[0] == losses[1], losses


def resumed_from(run):
    return [event["step"] for event in run.lines("events.jsonl") if event["kind"] == "resumed"]


def a_run_resumes_from_the_bucket_alone(case):
    plain = case.train("plain", sets=[*SMALL, "cluster.replicas=1"])
    with s3.serve(case.folder) as store:
        env = store.environment
        refused = case.train(status=1, sets=SETS, env={**env, "AWS_ACCESS_KEY_ID": s3.READER})
        assert "checkpoint.dir" in refused.text() and "may list, read, write" in refused.text()
        assert not refused.folder.exists()

        store.put(foreign := "run/run/model.pt", b"the user's")
        first = case.train(sets=[*SETS, "train.steps=8", "cluster.replicas=1"], env=env)
        assert not list(first.folder.glob("**/inc-*")) and not (case.folder / "s3:").exists()
        shutil.rmtree(first.folder)
        sharded = ["cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"]
        again = case.train("elsewhere", sets=[*SETS, *sharded], env=env)
        assert_same_history(again, plain)
        assert resumed_from(again) == [8] and store.steps() == [8, 12], store.keys()
        assert store.get(foreign) == b"the user's"
        secrets = (s3.SECRET.encode(), (again.folder / "secret").read_bytes())
        assert not [key for key in store.keys() if any(s in store.get(key) for s in secrets)]

        teson(store, "export", s3.URL, case.folder / "from_bucket")
        teson(store, "export", plain.folder, case.folder / "from_disk")
        exported = [
            case.folder / name / "model.safetensors" for name in ("from_bucket", "from_disk")
        ]
        assert exported[0].read_bytes() == exported[1].read_bytes()


if __name__ == "__main__":
    main(a_run_resumes_from_the_bucket_alone)
