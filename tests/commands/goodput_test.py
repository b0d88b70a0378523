"""Where the time of a run went, against a script whose own clock and sleeps tell the truth."""

import re
import signal
import tarfile
import time
from pathlib import Path
from types import SimpleNamespace

import launching
import pytest
import torchrunning
from borrowed import look_at
from harness import wait_until
from operating import teson
from released_runs import RELEASES

pytestmark = [pytest.mark.soak, pytest.mark.waits, pytest.mark.forks("torch")]

# A step takes a second, so a number of steps is their time too.
SCRIPT = [Path(__file__).parent / "scripts/timed.py", "step=1", "save=3", "start=3"]


def noted(case, what):
    lines = map(str.split, (case.folder / "diary").read_text().splitlines())
    return [float(when) for when, each in lines if each == what]


def parts_of(case, run):
    teson("report", run.folder, "--prometheus", case.folder / "metrics")
    found = re.findall(r'part="(\w+)"} (\S+)', (case.folder / "metrics").read_text())
    return {part: float(seconds) for part, seconds in found}


def assert_parts(case, run, wall, **expected):
    parts = parts_of(case, run)
    print(wall, parts, expected)
    expected["shutdown"] = wall - sum(expected.values())
    for part in parts | expected:
        assert abs(parts.get(part, 0) - expected.get(part, 0)) < 0.05 * wall, part
    assert sum(parts.values()) == pytest.approx(wall, rel=0.05)
    goodput = run.summary()["goodput"]
    assert goodput == pytest.approx(parts["useful_steps"] / sum(parts.values()))
    assert re.search(rf"goodput +{100 * goodput:.1f} %", run.text()), run.text()


def page_of(case, run):
    seen = look_at(case, run)
    assert "–" not in seen["figures"].values(), seen["figures"]
    shares = [float(row[2][:-2]) for row in seen["rows"] if len(row) == 3]
    assert sum(shares) == pytest.approx(100, abs=0.5), seen["rows"]
    assert seen["figures"]["goodput"] == f"{shares[0]:.1f} %", seen
    return seen


def test_a_torchrun_job_with_a_kill_a_hang_and_a_resume(case):
    words = ["--hang-timeout=10", *SCRIPT, "kill=13", "hang=20"]
    began = time.time()
    run = torchrunning.start(case, *words)
    run.wait_step(6)
    assert parts_of(case, run)["useful_steps"] >= 4.9, "a live run counts up to its newest step"
    run.wait_step(19)
    run.wait_text("attempt 2 ended")
    detected = time.time()
    run.wait_step(21)
    run.process.send_signal(signal.SIGINT)
    run.wait()
    resumed = time.time()
    run = torchrunning.expect(torchrunning.start(case, *words), 0)
    wall = time.time() - began
    first, after_kill, after_hang, second = noted(case, "ready")
    (kill,), (hang,) = noted(case, "kill"), noted(case, "hang")

    seen = page_of(case, run)
    assert seen["titles"] == ["Loss", "Learning rate"], seen["titles"]
    killed, hung = (row for row in seen["rows"] if torchrunning.MATCHES in "".join(row))
    assert killed[1] and "SIGKILL" in killed[2] and killed[3:5] == ["12", "4"], killed
    assert "hang" in hung[2] and hung[3:5] == ["19", "3"], hung
    assert float(hung[5][:-2]) == pytest.approx(after_hang - hang + 3, abs=0.05 * wall)
    assert_parts(
        case,
        run,
        wall,
        useful_steps=24,
        repeated_steps=len(noted(case, "step")) - 24,
        checkpoints=3 * 3,
        startup=first - began + second - resumed,
        detection=detected - hang,
        restarts=after_kill - kill + after_hang - detected,
    )


def test_a_session_that_is_killed_loses_its_last_steps(case):
    began = time.time()
    run = torchrunning.start(case, *SCRIPT)
    run.wait_step(14)
    run.process.kill()
    wall = time.time() - began
    wait_until(lambda: not run.processes(), 60, run.text)
    assert parts_of(case, run)["useful_steps"] >= 13.9
    time.sleep(5)  # A pause between sessions is no part of the run.
    resumed = time.time()
    run = torchrunning.expect(torchrunning.start(case, *SCRIPT), 0)
    wall += time.time() - resumed
    first, second = noted(case, "ready")
    assert_parts(
        case,
        run,
        wall,
        useful_steps=24,
        repeated_steps=len(noted(case, "step")) - 24,
        checkpoints=3 * 3,
        startup=first - began + second - resumed,
    )


def test_a_launched_script_that_loses_its_only_replica(case):
    began = time.time()
    run = launching.launch(case, "run", [*SCRIPT, "kill=15"], sets=["checkpoint.every=8"])
    wall = time.time() - began
    steps, (kill,) = noted(case, "step"), noted(case, "kill")
    assert_parts(
        case,
        run,
        wall,
        useful_steps=24,
        repeated_steps=len(steps) - 24,
        startup=steps[0] - 1 - began,
        restarts=steps[14] - 1 - kill,
    )
    page_of(case, run)


@pytest.mark.parametrize(
    "release", ["2ccb38d", "8c7a1da", "d91eebb", "24ba1a2f", "861df3c6", "8afae632", "9879aa4a"]
)
def test_the_report_of_a_stored_run(case, release):
    with tarfile.open(next((RELEASES / release).glob("run*.tar.*"))) as archive:
        archive.extractall(case.folder)
    events = min(case.folder.glob("run*/**/events.jsonl"))
    # The script of 8afae632's first run reports no loss.
    first = "Gradient norm, before clipping" if release == "8afae632" else "Loss"
    assert page_of(case, SimpleNamespace(folder=events.parent))["titles"][0] == first
