"""`teson profile` and --profile for a script."""

import json
import re
import signal
import subprocess

import pytest
from harness import HANG_SECONDS, TESON
from launching import SCRIPTS, WAITING, launch, start

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

SCRIPT = SCRIPTS / "planted_delays.py"


def milliseconds(tables, row):
    return float(re.search(rf"(?m)^ +{row} +([\d.]+)", tables)[1])


def test_a_running_job_names_its_slow_layer_and_loader_and_keeps_its_bits(case):
    run = start(case, "run", [SCRIPT], replicas=2, sets=WAITING, env={"DELAY": "0.1"})
    run.wait_step(2, seconds=HANG_SECONDS)
    tables = subprocess.check_output([TESON, "profile", run.folder], text=True)
    run.process.send_signal(signal.SIGINT)
    summary = run.wait().summary()

    assert "on 2 workers" in tables and not summary["failures"], tables
    assert milliseconds(tables, "planted") >= 100 and milliseconds(tables, "data loading") >= 200
    assert re.search(r"(?m)^ +module .*\n +planted ", tables) and "teson: state" in tables, tables
    events = json.loads((run.folder / "profile.json").read_text())["traceEvents"]
    backward = [each for each in events if each["name"] == "AddmmBackward0"]
    assert {each["args"]["module"] for each in backward} == {"first", "planted", "last"}
    assert len({each["pid"] for each in backward}) == 2
    quick = launch(case, "quick", [SCRIPT], options=[f"--stop-at={summary['steps']}"])
    assert quick.summary()["weights_sha256"] == summary["weights_sha256"]


def test_a_script_runs_its_own_profiler_on_all_workers(case):
    options = ["--stop-at=30", "--profile"]
    run = launch(case, "run", [SCRIPT, "own"], replicas=2, sets=WAITING, options=options)
    assert not run.summary()["failures"] and "a profiler of its own" in run.text(), run.text()
    assert json.loads((case.folder / "trace-rank0.json").read_text())["traceEvents"]


def test_a_gpu_is_timed_by_its_kernels_and_its_idle_time_goes_to_the_hosts_phase():
    from teson.launch.profiling import spans

    def event(category, name, begin, end, thread=1, **arguments):
        arguments = {name.replace("_", " "): value for name, value in arguments.items()}
        times = {"ts": begin, "dur": end - begin}
        return dict(ph="X", cat=category, name=name, tid=thread, args=arguments, **times)

    backward = "autograd::engine::evaluate_function: MmBackward0"
    (recording,) = spans.recordings_of(
        [
            event("user_annotation", spans.STEP, 0, 100),
            event("user_annotation", "enumerate(DataLoader)#next", 0, 30),
            event("user_annotation", spans.PHASE + "forward and backward", 30, 50),
            event("user_annotation", spans.MODULE + "head", 31, 35),
            event("cpu_op", "aten::mm", 32, 34, External_id=1, Sequence_number=7),
            event("cpu_op", backward, 40, 45, thread=2, Sequence_number=7),
            event("cpu_op", "aten::mm", 41, 42, thread=2, External_id=2),
            event("user_annotation", "Optimizer.step#SGD.step", 50, 55),
            event("cpu_op", "aten::add_", 51, 52, External_id=3),
            event("kernel", "gemm", 35, 60, thread=7, External_id=1),
            event("kernel", "gemm", 60, 90, thread=7, External_id=2),
            event("kernel", "add", 90, 95, thread=7, External_id=3),
        ],
        began_ns=0,
    )
    texts = list(recording.texts)
    found = {
        (spans.Kind(each.kind).name, texts[each.name], texts[each.module]): each.end_ns
        - each.begin_ns
        for each in recording.spans
        if each.track == recording.timeline
    }
    assert recording.tracks[recording.timeline] == "GPU stream 7"
    assert found == {
        ("STEP", "step", ""): 100_000,
        ("PHASE", "data loading", ""): 30_000,
        ("PHASE", "forward and backward", ""): 5_000,
        ("FORWARD", "gemm", "head"): 25_000,
        ("BACKWARD", "gemm", "head"): 30_000,
        ("PHASE", "optimizer", ""): 5_000,
    }
