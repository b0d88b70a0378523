"""Runs CTest's tests with the label `soak`, and lists the wall and CPU time of each.

Results are recorded as they come, so the same command goes on after an interruption. It repeats
only the tests that have not passed with these sources and this seed.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import hashlib
import json
import math
import os
import re
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

TOOLS = Path(__file__).resolve().parent
MEMORY_PER_JOB = 10e9  # Some tests train half a billion parameters.
CLEAN_UP_SECONDS = 20
FAILURE_LINES = 60
reason_for_skip = runpy.run_path(str(TOOLS / "test"))["reason"]


@dataclasses.dataclass
class Test:
    name: str
    command: list[str]
    properties: dict[str, Any]

    @property
    def kind(self) -> str:
        """Tests that mostly wait have places of their own, beside those that compute."""
        if self.properties.get("RUN_SERIAL"):
            return "alone"
        return "waits" if "waits" in self.properties["LABELS"] else "computes"


@dataclasses.dataclass
class Result:
    name: str
    outcome: str  # "passed", "skipped" or "FAILED"
    wall_seconds: float
    cpu_seconds: float
    detail: str  # the reason for a skip, or the log of a failure

    def __str__(self) -> str:
        return f"{self.wall_seconds:7.0f} {self.cpu_seconds:7.0f}  {self.outcome:7}  {self.name}"


class RunningTest:
    def __init__(self, test: Test, folder: Path) -> None:
        self.test = test
        self._began = time.monotonic()
        self._log = folder / f"{test.name}.log"
        self._cpu_file = folder / f"{test.name}.cpu"  # The test's forks add to it too.
        self._cpu_file.write_text("")
        variables = dict(each.split("=", 1) for each in test.properties.get("ENVIRONMENT", []))
        variables["TESON_TEST_CPU_FILE"] = str(self._cpu_file)
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, TOOLS / "cpu_time.py", self._cpu_file, *test.command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=test.properties["WORKING_DIRECTORY"],
                env=os.environ | variables,
                start_new_session=True,
            )

    def stop(self) -> None:
        """An interrupt first lets the test take down its clusters."""
        for number in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, number)
                self._process.wait(CLEAN_UP_SECONDS)

    def result(self) -> Result | None:
        """Returns None while the test runs."""
        properties = self.test.properties
        seconds = time.monotonic() - self._began
        status = self._process.poll()
        if status is None and seconds < properties.get("TIMEOUT", float("inf")):
            return None
        self.stop()
        output = self._log.read_text(errors="replace")
        skips = properties.get("SKIP_REGULAR_EXPRESSION", [])
        if status is None:
            outcome, detail = "FAILED", f"timed out; see {self._log}"
        elif status == properties.get("SKIP_RETURN_CODE") or any(
            re.search(pattern, output) for pattern in skips
        ):
            outcome, detail = "skipped", reason_for_skip(output)
        elif status != 0:
            outcome, detail = "FAILED", f"see {self._log}"
        else:
            outcome, detail = "passed", ""
        cpu_seconds = sum(map(float, self._cpu_file.read_text().split()))
        return Result(self.test.name, outcome, seconds, cpu_seconds, detail)


def run_all(tests: list[Test], jobs: int, folder: Path, seconds: float) -> Iterator[Result]:
    """A test that has not ended after so many seconds in all is stopped, and has no result."""
    deadline = time.monotonic() + seconds
    pending = sorted(tests, key=lambda test: test.kind == "alone")
    running: list[RunningTest] = []

    def may_start(test: Test) -> bool:
        kinds = [each.test.kind for each in running]
        return not kinds if test.kind == "alone" else kinds.count(test.kind) < jobs

    try:
        while (pending or running) and time.monotonic() < deadline:
            while test := next(filter(may_start, pending), None):
                pending.remove(test)
                running.append(RunningTest(test, folder))
            time.sleep(0.2)
            for each in running.copy():
                if result := each.result():
                    running.remove(each)
                    yield result
    finally:
        for each in running:
            each.stop()


def list_tests(build: Path, pattern: str) -> list[Test]:
    command = ["ctest", "--show-only=json-v1", "-L", "soak", "-R", f"{pattern}|pytest_collects"]
    tests = []
    for entry in json.loads(subprocess.check_output(command, cwd=build))["tests"]:
        if "command" not in entry:
            sys.exit(f"soak: the program of {entry['name']} is missing; run make build")
        properties = {each["name"]: each["value"] for each in entry["properties"]}
        tests.append(Test(entry["name"], entry["command"], properties))
    return tests


def identify_sources() -> str:
    """Returns the commit, followed by a hash of any changes to it."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words])

    commit = git("rev-parse", "HEAD").decode()[:8]
    untracked = os.fsdecode(git("ls-files", "-oz", "--exclude-standard")).split("\0")
    changes = git("diff", "HEAD") + git("hash-object", "--", *filter(os.path.isfile, untracked))
    return f"{commit}+{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def read_passed(tests: list[Test], folder: Path) -> dict[str, Result]:
    passed = {}
    for test in tests:
        with contextlib.suppress(FileNotFoundError, ValueError):  # It may be half written.
            result = Result(**json.loads((folder / f"{test.name}.json").read_text()))
            if result.outcome == "passed":
                passed[test.name] = result
    return passed


def print_end_of(log: Path) -> None:
    """CI keeps only what is printed."""
    print(*log.read_text(errors="replace").splitlines()[-FAILURE_LINES:], sep="\n", flush=True)


def print_table(results: list[Result]) -> None:
    print("\n wall s   CPU s")
    print(*sorted(results, key=lambda result: -result.wall_seconds), sep="\n")
    wall_seconds = sum(result.wall_seconds for result in results)
    cpu_seconds = sum(result.cpu_seconds for result in results)
    print(Result("in all", "", wall_seconds, cpu_seconds, ""))
    for result in results:
        if result.detail:
            print(f"{result.outcome} {result.name}: {result.detail}")
    count = [result.outcome for result in results].count
    print(f"{count('passed')} passed, {count('FAILED')} failed, {count('skipped')} skipped")


def part_of(text: str) -> slice:
    match = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected K/N with K from 1 to N, but found '{text}'")
    return slice(int(match[1]) - 1, None, int(match[2]))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path)
    parser.add_argument("--all", action="store_true", help="run the sweeps whole")
    parser.add_argument("--seed", type=int, help="chooses the samples (default: from the commit)")
    parser.add_argument("--only", default=".", help="a regular expression for the tests' names")
    parser.add_argument("--part", type=part_of, default="1/1", help="K/N: every Nth from the Kth")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop after so long")
    parser.add_argument("--folder", type=Path, help="go on with these results, despite changes")
    parser.add_argument("-j", "--jobs", type=int, default=len(os.sched_getaffinity(0)))
    arguments = parser.parse_args()
    if not 0 <= (arguments.seed or 0) < 2**31:
        parser.error(f"expected a seed from 0 to {2**31 - 1}, but found {arguments.seed}")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    sources = identify_sources()
    seed = int(sources[:5], 16) if arguments.seed is None else arguments.seed
    os.environ["TESON_TEST_SEED"] = str(seed)
    os.environ["TESON_TEST_ALL"] = "1" if arguments.all else ""
    extent = "whole" if arguments.all else "sampled"
    folder = (arguments.folder or arguments.build / f"soak/{sources}-{seed}-{extent}").absolute()
    folder.mkdir(parents=True, exist_ok=True)

    tests = list_tests(arguments.build, arguments.only)[arguments.part]
    if not tests:
        sys.exit(f"soak: no test matches '{arguments.only}'; `ctest -N -L soak` lists them")
    # An early stop has then seen every subject, and further tests do not change the others' order.
    tests.sort(key=lambda test: hashlib.sha256(f"{seed} {test.name}".encode()).digest())
    results = read_passed(tests, folder)
    print(f"soak: {len(tests)} tests with SEED={seed}, sweeps {extent}; logs in {folder}")
    if results:
        print(f"soak: {len(results)} have passed already; remove that folder to repeat them")

    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    jobs = max(1, min(arguments.jobs, int(memory / MEMORY_PER_JOB)))
    with tempfile.TemporaryDirectory(prefix="teson-session-") as session:
        os.environ["TESON_TEST_SESSION"] = session
        pending = [test for test in tests if test.name not in results]
        for result in run_all(pending, jobs, folder, 60 * arguments.minutes):
            (folder / f"{result.name}.json").write_text(json.dumps(dataclasses.asdict(result)))
            results[result.name] = result
            print(f"{len(results):4}/{len(tests)} {result}", flush=True)
            if result.outcome == "FAILED":
                print_end_of(folder / f"{result.name}.log")
    if left := len(tests) - len(results):
        print(f"soak: the time is over, with {left} tests left; the same command goes on")
    print_table(list(results.values()))
    sys.exit(any(result.outcome == "FAILED" for result in results.values()))


if __name__ == "__main__":
    for stop in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, lambda *_: sys.exit("soak: interrupted; the same command goes on"))
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"soak: `{' '.join(error.cmd)}` has failed")
