"""tools/soak.py, on tests that are shell commands."""

import os
import re
import subprocess
import sys

import pytest
from harness import HANG_SECONDS, SOURCE, wait_until

pytestmark = pytest.mark.slow

SOAK = [sys.executable, SOURCE / "tools/soak.py", "build", "--jobs=1"]


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "build").mkdir()
    (tmp_path / ".gitignore").write_text("/build/")
    git = "git -c user.name=Test -c user.email=test@example.org -c commit.gpgsign=false"
    subprocess.run(f"git init && git add . && {git} commit -m First", shell=True, check=True)


def add_test(name, script, properties="", labels="soak"):
    with open("build/CTestTestfile.cmake", "a") as file:
        print(f"add_test({name} /bin/sh -c [=[{script}]=])", file=file)
        print(f'set_tests_properties({name} PROPERTIES LABELS "{labels}" {properties})', file=file)


def soak(*words, status=0):
    done = subprocess.run([*SOAK, *words], capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == status, done
    return done.stdout + done.stderr


def table(printed):
    rows = re.findall(r"^ +\d+ +(\d+)  (\w+) +(\w+)$", printed, re.M)
    return {name: (outcome, int(cpu_seconds)) for cpu_seconds, outcome, name in rows}


def test_the_table_has_each_outcome_and_the_cpu_time_of_orphans():
    spin = "(sh -c 'ulimit -t 1; while :; do :; done' & echo $! >pid)"
    add_test("orphan", f"{spin}; while kill -0 $(cat pid); do sleep 0.3; done")
    add_test("bad", "exit 3")
    add_test("hung", "sleep 999", "TIMEOUT 1")
    add_test("lacks", "echo skipped: no unicorn; exit 77", "SKIP_RETURN_CODE 77")
    add_test("quick", "exit 3", labels="tree")
    printed = soak(status=1)
    assert table(printed) == {
        "orphan": ("passed", 1),
        "bad": ("FAILED", 0),
        "hung": ("FAILED", 0),
        "lacks": ("skipped", 0),
    }
    assert "skipped lacks: no unicorn" in printed and "FAILED hung: timed out" in printed
    assert printed.endswith("1 passed, 2 failed, 1 skipped\n")


def test_an_interrupted_run_goes_on_until_the_sources_or_the_seed_change(tmp_path):
    add_test("first", "echo $TESON_TEST_SEED/$TESON_TEST_ALL >>calls")
    add_test("last", "test -e pid || { echo $$ >pid; exec sleep 999; }", "RUN_SERIAL ON")
    pid, calls = tmp_path / "build/pid", tmp_path / "build/calls"
    with subprocess.Popen([*SOAK, "--seed=7"]) as runner:
        wait_until(lambda: pid.exists() and pid.read_text(), 60, lambda: "it has not started")
        runner.terminate()
    assert runner.returncode == 1 and not os.path.exists(f"/proc/{pid.read_text().strip()}")
    printed = soak("--seed=7")
    assert "SEED=7" in printed and "2 passed, 0 failed" in printed and calls.read_text() == "7/\n"
    soak("--seed=8")
    soak("--seed=7", "--all")
    (tmp_path / "edited.py").touch()
    soak("--seed=7")
    assert calls.read_text().split() == ["7/", "8/", "7/1", "7/"]


def test_a_test_that_the_time_limit_ends_does_not_fail(tmp_path):
    add_test("quick", "true")
    add_test("long", "trap 'exit 3' INT; echo $$ >pid; sleep 999", "RUN_SERIAL ON")
    printed = soak("--minutes=0.1")
    assert "with 1 tests left" in printed and printed.endswith("1 passed, 0 failed, 0 skipped\n")
    assert not os.path.exists(f"/proc/{(tmp_path / 'build/pid').read_text().strip()}")
    add_test("bad", "echo the cause; exit 3")
    assert "the cause" in soak("--minutes=0.1", status=1)


def test_only_a_test_that_waits_runs_beside_the_others():
    exclusive = "mkdir busy && sleep 0.5 && rmdir busy"
    for name in "ab":
        add_test(name, f"until test -e waiting; do sleep 0.1; done; {exclusive} && touch {name}")
    wait = "touch waiting; until test -e a -a -e b; do sleep 0.1; done; sleep 0.5; rm waiting"
    add_test("waits", wait, labels="soak;waits")
    add_test("alone", f"test ! -e waiting && {exclusive}", "RUN_SERIAL ON")
    assert "4 passed" in soak()


def test_parts_divide_the_selected_tests():
    for name in "abcd":
        add_test(name, "true")
    assert set(table(soak("--only=[bcd]", "--part=1/2"))) == {"b", "d"}
    assert set(table(soak("--only=[bcd]", "--part=2/2"))) == {"c"}
    for part in ("3/2", "2"):
        assert "expected K/N" in soak(f"--part={part}", status=2)
    assert "no test matches" in soak("--only=e", status=1)
