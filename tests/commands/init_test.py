"""`teson init` sizes a job for the machine, and a run tells of idle cores."""

import json
import os
import re
import subprocess

import on_device
import pytest
from harness import ENDLESS, SOURCE, TESON

CPUS = sorted(os.sched_getaffinity(0))
LLAMA_405B = {"hidden_size": 16384, "intermediate_size": 53248, "num_hidden_layers": 126}


def on_cpus(count):
    return ["taskset", "-c", ",".join(map(str, CPUS[:count]))]


def init(case, name, *arguments, prefix=(), env=None):
    """Returns the numbers in the new file, and what was printed."""
    command = [*prefix, TESON.absolute(), "init", name, *arguments]
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": "", **(env or {})}
    done = subprocess.run(command, cwd=case.folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    pairs = re.findall(r"^(\w+) = (\d+)\s", (case.folder / name).read_text(), re.MULTILINE)
    return {key: int(value) for key, value in pairs}, done.stdout + done.stderr


@pytest.mark.slow
def test_a_new_job_follows_the_affinity_and_the_gpus(case):
    keys, said = init(case, "one.toml", prefix=on_cpus(1))
    assert (keys["replicas"], keys["shards"], keys["threads"], keys["lanes"]) == (2, 1, 1, 4), keys
    assert "for 1 CPU core and " in said, said
    keys, said = init(case, "gpus.toml", env=on_device.environment(count=6))
    assert (keys["replicas"], keys["shards"], keys["lanes"]) == (6, 1, 6), keys
    assert "for 6 GPUs: 6 replicas" in said, said


def test_a_base_model_that_is_too_large_or_unknown_gets_a_warning(case):
    small = SOURCE / "tests/models/llama"
    keys, said = init(case, "small.toml", "--from", small, prefix=on_cpus(1))
    assert keys["replicas"] == 2 and "warning" not in said, said
    (case.folder / "large").mkdir()
    config = json.loads((small / "config.json").read_text()) | LLAMA_405B
    (case.folder / "large/config.json").write_text(json.dumps(config))
    keys, said = init(case, "large.toml", "--from", "./large")
    assert keys["replicas"] == 1 and "needs more memory than this machine has" in said, said
    keys, said = init(case, "missing.toml", "--from", "./missing")
    assert keys["replicas"] == 2 and "the model's size is not known" in said, said


def test_a_run_names_the_remedy_for_idle_cores(case):
    if "for 2 CPU cores" not in init(case, "job.toml", prefix=on_cpus(2))[1]:
        pytest.skip("no two physical cores")
    sets = ["train.steps=2", "optimizer.warmup_steps=0", "train.device=cpu"]
    idle = case.train("idle", sets=[*sets, "cluster.replicas=1"], prefix=on_cpus(2))
    assert "use 1 of 2 CPU cores. To use more: --set cluster.replicas=2 " in idle.text(), (
        idle.text()
    )
    busy = case.train("busy", sets=[*sets, "cluster.replicas=2"], prefix=on_cpus(2))
    assert "CPU cores" not in busy.text(), busy.text()
    assert idle.summary()["weights_sha256"] == busy.summary()["weights_sha256"]


def test_openmp_binding_does_not_put_all_workers_on_one_core(case):
    binding = {"OMP_PROC_BIND": "true", "OMP_PLACES": "cores", "GOMP_CPU_AFFINITY": "0"}
    run = case.start(sets=ENDLESS, env=binding)
    run.wait_step(1)
    workers = [pid for pid, name in run.processes().items() if name == "teson-worker"]
    assert workers and all(os.sched_getaffinity(pid) == os.sched_getaffinity(0) for pid in workers)
    run.stop_after(1)
