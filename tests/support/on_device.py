"""Runs the real programs on the test device (tests/test_device)."""

import json
import os
import subprocess

from harness import TESON, TINY, Skip

SETS = [
    "train.device=cuda",
    "train.compute=bf16",
    "train.steps=6",
    "optimizer.warmup_steps=2",
    "batch.lanes=8",
    "batch.sequences=1",
    "batch.sequence_length=16",
    'cluster.buckets=["model.layers.*"]',
]


def environment(**controls):
    plugin = TESON.absolute().with_name("libteson_test_device.so")
    if not plugin.exists():
        raise Skip(f"no {plugin}")
    # With so many devices, tests that run side by side do not share one.
    controls = {"count": 64, **controls}
    named = {f"TESON_TEST_DEVICE_{name.upper()}": str(value) for name, value in controls.items()}
    return {"TESON_DEVICE_PLUGIN": str(plugin), **named}


def mesh(replicas, shards, share="weights"):
    values = {"replicas": replicas, "min_replicas": replicas, "shards": shards, "share": share}
    return [f"cluster.{key}={value}" for key, value in values.items()]


def train(case, sets, name=None, faults=(), controls=None, **arguments):
    """Returns the run, with `devices`: the counters of each of its processes."""
    folder = case.folder / f"device-{len(case.runs)}"
    folder.mkdir()
    env = environment(folder=folder, faults=",".join(faults), **(controls or {}))
    run = case.train(name or f"run-{len(case.runs)}", sets=SETS + sets, env=env, **arguments)
    run.devices = [json.loads(path.read_text()) for path in folder.glob("*.json")]
    assert len(list(folder.glob("fired-*"))) == len(faults), (faults, run.text())
    return run


def sha_of(run, failures=0):
    summary = run.summary()
    assert summary["status"] == "completed", run.text()
    assert (len(summary["failures"]), summary["steps_lost"]) == (failures, 0), run.text()
    return summary["weights_sha256"]


def teson(*words, sets=(), env=None):
    command = [TESON, *words, *(word for value in sets for word in ("--set", value))]
    done = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | (env or {}), check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def plan(config, sets=()):
    return json.loads(teson("plan", config, "--device", "h100", "--json", sets=sets))


def assert_planned_peak(case, sets):
    sets = [
        "model.hidden=512",
        "model.feed_forward=1024",
        "model.vocabulary=2048",
        "batch.lanes=4",
        "train.steps=2",  # The first allocates the all-reduce's buffers only after its passes.
        "optimizer.warmup_steps=0",
        *sets,
    ]
    found, run = plan(TINY, SETS + sets), train(case, sets)
    planned, peak = found["device_peak_bytes"], max(each["peak_bytes"] for each in run.devices)
    print(f"planned {planned}, peak {peak} ({planned / peak:.4f}): {sets[6:]}")
    assert abs(planned / peak - 1) < 0.02
    nccl = max(device["nccl_peak_bytes"] for device in run.devices)
    assert nccl <= found["nccl_bytes"] <= 1.2 * nccl, (nccl, found["nccl_bytes"])
    return run
