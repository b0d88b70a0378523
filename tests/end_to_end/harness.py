"""Runs the real programs for the end-to-end tests: real processes, real signals, files as users find them.

A test file calls main(test, …) with functions of one argument, a Case. Each is named after the behaviour it shows; the file
prints one line a test and exits with 0, 1, or 77 when nothing was tried because the machine lacks a part of what it takes.
`--list` prints the names; names as arguments run those tests alone. pytest runs the same functions (conftest.py).
Without pytest, some files need PYTHONPATH=tests/support.
"""

import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback

TESON = pathlib.Path(os.environ.get("TESON", "build/release/bin/teson")).absolute()
SOURCE = pathlib.Path(__file__).resolve().parents[2]
TINY = SOURCE / "configs" / "tiny.toml"


# Benchmarks have the machine to themselves, and keep the product's time limits.
SHARES_MACHINE = sys.argv[0].endswith("_test.py") or "PYTEST_VERSION" in os.environ
# More than 1 under a sanitizer, whose programs are slow.
SLOWDOWN = float(os.environ.get("TESON_TEST_PATIENCE", "1"))
SANITIZED = SLOWDOWN > 1
# Every wait is this much longer than it says: a test's deadline is only there to end a hang.
PATIENCE = max(SLOWDOWN, 10 if SHARES_MACHINE else 5)
# The limit of a command that is not a run.
HANG_SECONDS = 60 * PATIENCE
WAITS_MAX = 4
# A worker that waits for a CPU is not silent, hung, late for the first step or late for a stop.
LENIENT = ["cluster.heartbeat_ms=1000", "cluster.grace_seconds=60"] if SHARES_MACHINE else []
# A run that lasts until the test stops it. Its learning rate does not depend on its length.
ENDLESS = ["train.steps=100000", "optimizer.warmup_steps=2", "optimizer.decay_steps=8"]


# The start of a command: with a limit on the size of files the workers of a replica have no memory in common, as if they were on
# several machines.
APART = ["prlimit", "--fsize=1000000000000"]


class Skip(Exception):
    """The machine lacks what the test needs; the text says what."""


class Run:
    """One `teson train` that was started."""

    def __init__(self, process, folder, output):
        self.process, self.folder, self.output = process, folder, output

    def wait(self, seconds=90):
        """A run that keeps committing steps is slow rather than hung, so it gets `seconds` again."""
        metrics = self.folder / "metrics.jsonl"
        for waits in range(1, WAITS_MAX + 1):
            began = time.time()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.status = self.process.wait(seconds * PATIENCE)
                return self
            if not metrics.exists() or metrics.stat().st_mtime < began:
                break
        self.process.kill()
        raise AssertionError(f"still running after {waits * seconds} s\n{self.text()[-3000:]}")

    def text(self):
        return self.output.read_text(errors="replace")

    def summary(self):
        return json.loads((self.folder / "summary.json").read_text())

    def lines(self, name):
        path = self.folder / name
        if not path.exists():
            return []
        return [json.loads(line) for line in path.read_text().splitlines() if line.endswith("}")]

    def step(self):
        lines = self.lines("metrics.jsonl")
        return lines[-1]["step"] if lines else 0

    def wait_step(self, step, seconds=60):
        """A run that keeps committing steps gets `seconds` for each."""
        while (reached := self.step()) < step:
            wait_until(lambda: self.step() != reached, seconds, lambda: f"step {step} was not reached\n{self.text()[-3000:]}")

    def wait_text(self, text):
        wait_until(lambda: text in self.text(), 60, lambda: f"'{text}' was not said\n{self.text()[-3000:]}")

    def stop_after(self, steps):
        """Presses Ctrl-C after at least so many more steps."""
        self.wait_step(self.step() + steps)
        self.process.send_signal(signal.SIGINT)
        assert self.wait().status == 130, self.text()[-3000:]
        return self

    def signal_all(self, what):
        """To every process of the run and all their descendants, such as ranks and their loaders' workers, as a scheduler
        does. One that has ended meanwhile needs none."""
        for pid in with_descendants(self.processes()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, what)

    def processes(self):
        """Processes of this run by pid, found by the run folder in what they have open or were started with."""
        return processes_of(self.folder)


def processes_of(folder):
    found = {}
    for entry in pathlib.Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            name = os.readlink(entry / "exe").split("/")[-1].replace(" (deleted)", "")
            if name not in ("teson", "teson-worker") and not name.startswith("python"):
                continue
            out = os.readlink(entry / "fd" / "1")
            arguments = (entry / "cmdline").read_bytes().decode(errors="replace")
            if str(folder) in out or str(folder) in arguments:
                found[int(entry.name)] = name
        except OSError:
            continue
    return found


def with_descendants(pids):
    """The pids, and after them their descendants."""
    children = {}
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parent = int(path.read_text().rpartition(")")[2].split()[1])
            children.setdefault(parent, []).append(int(path.parent.name))
    found = list(pids)
    for pid in found:
        found += [child for child in children.get(pid, []) if child not in found]
    return found


def wait_until(condition, seconds, complain):
    end = time.monotonic() + seconds * PATIENCE
    while not condition():
        if time.monotonic() > end:
            raise AssertionError(complain())
        time.sleep(0.02)


class Case:
    """A folder of one test, and what it starts there."""

    def __init__(self, folder):
        self.folder = folder
        self.runs = []
        os.environ["TESON_CACHE_DIR"] = str(folder / ".cache")

    def start(self, name="run", config=TINY, sets=(), inject=(), arguments=(), env=None, program=TESON, prefix=()):
        folder = self.folder / name
        output = self.folder / f"{name}-{len(self.runs)}.txt"
        # Most tests have no use for the process that evaluates; those that do say so.
        command = [*prefix, str(program), "train", str(config), "--run-dir", str(folder), "--set", "train.evaluate_batches=0"]
        for value in (*LENIENT, *sets):
            command += ["--set", value]
        for value in inject:
            command += ["--inject", value]
        with output.open("w") as out:
            process = subprocess.Popen(command + list(arguments), stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=self.folder,
                                       env={**os.environ, **(env or {})})
        run = Run(process, folder, output)
        self.runs.append(run)
        return run

    def train(self, name="run", status=0, seconds=90, **arguments):
        run = self.start(name, **arguments).wait(seconds)
        assert run.status == status, f"exit status {run.status}, expected {status}\n{run.text()[-3000:]}"
        return run

    def assert_same_bits(self, run, sets):
        """The weights of a stopped ENDLESS run are those of one undisturbed worker after as many steps."""
        found = run.summary()
        plain = self.train("plain", sets=[*sets, *ENDLESS, f"train.steps={found['steps']}", "cluster.replicas=1"]).summary()
        assert found["weights_sha256"] == plain["weights_sha256"], (found, plain)
        assert found["samples_used"] == plain["samples_planned"], (found, plain)

    def end(self):
        for run in self.runs:
            if run.process.poll() is None:
                run.process.kill()
        left = {}
        for run in self.runs:
            def none_left():
                left.clear()
                left.update(processes_of(run.folder))
                return not left
            try:
                wait_until(none_left, 15, lambda: "")
            except AssertionError:
                for pid in left:
                    os.kill(pid, signal.SIGKILL)
                raise AssertionError(f"processes were left behind: {left}")


def main(*tests):
    if sys._getframe(1).f_globals["__name__"] != "__main__":  # pytest or another test is importing the file
        return
    wanted = sys.argv[1:]
    if wanted == ["--list"]:
        print("\n".join(test.__name__ for test in tests))
        sys.exit(0)
    unknown = set(wanted) - {test.__name__ for test in tests}
    if unknown:
        sys.exit(f"no such test: {', '.join(sorted(unknown))}")
    outcomes = []
    for test in tests:
        if wanted and test.__name__ not in wanted:
            continue
        folder = pathlib.Path(tempfile.mkdtemp(prefix="teson-test-"))
        case = Case(folder)
        began = time.monotonic()
        try:
            try:
                test(case)
            finally:
                case.end()
            outcome = "ok"
        except Skip as reason:
            outcome = f"skipped: {reason}"
        except Exception as error:  # a failed test must not hide the others
            traceback.print_tb(error.__traceback__, file=sys.stdout)
            outcome = f"FAILED: {type(error).__name__}: {error}"
        outcomes.append(outcome.split(":")[0])
        print(f"{test.__name__}: {outcome} ({time.monotonic() - began:.1f} s)", flush=True)
        if not outcome.startswith("FAILED"):
            shutil.rmtree(folder, ignore_errors=True)
        else:
            print(f"    its files: {folder}", flush=True)
    sys.exit(1 if "FAILED" in outcomes else 0 if "ok" in outcomes else 77)
