"""tools/compare_builds.py, on this build and on scripts that stand in for other builds."""

import runpy
import shlex
import subprocess
import sys

import pytest
from harness import SOURCE, TESON

TOOL = SOURCE / "tools/compare_builds.py"
JOB = "llama-single-fp32-cpu-plain"


def build(case, name, before="", after=""):
    program = case.folder / name / "bin/teson"
    program.parent.mkdir(parents=True, exist_ok=True)
    real = shlex.quote(str(TESON.absolute()))
    program.write_text(f'#!/bin/sh\necho >>"$0.calls"\n{before}\n{real} "$@" || exit\n{after}\n')
    program.chmod(0o755)
    return program.parents[1]


def compare(case, old, new, *words):
    command = [sys.executable, TOOL, old, new, JOB, "--cache", case.folder / "cache", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    results = [line.split(":")[0].strip() for line in done.stdout.splitlines()[1:-1]]
    return done.returncode, done.stdout.split()[1], results


@pytest.mark.slow
def test_planted_differences_and_failures_are_found(case):
    old = build(case, "old")
    assert compare(case, old, build(case, "new"), "--resume") == (0, "equal", [])

    rounds = build(case, "new", before='set -- "$@" --set optimizer.epsilon=1.001e-8')
    status, outcome, results = compare(case, old, rounds)
    assert (status, outcome) == (1, "DIFFERENT")
    assert {"weights_sha256", "checkpoint.weights", "checkpoint.adam_m"} <= set(results), results

    damage = "printf abcd | dd bs=1 seek=5000 conv=notrunc of=$(echo run/checkpoints/*/adam_v*)"
    found = compare(case, old, build(case, "new", after=damage))
    assert found == (1, "DIFFERENT", ["checkpoint.adam_v"]), found
    # Its whole run, and the half that was resumed.
    assert (old / "bin/teson.calls").read_text() == "\n" * 2

    broken = build(case, "new", before='rm -r "$PWD"; exit 1')
    assert compare(case, broken, broken)[:2] == (1, "FAILED")


def test_the_quick_set_has_every_value_of_each_axis():
    tool = runpy.run_path(str(TOOL))
    jobs = [tool["JOBS"][name] for name in tool["QUICK"]]
    for kind, axes in (("Job", "AXES"), ("Script", "SCRIPT_AXES")):
        columns = zip(*(job for job in jobs if isinstance(job, tool[kind])))
        assert [set(values) for values in columns] == [set(axis) for axis in tool[axes]]
