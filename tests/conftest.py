"""Lets pytest collect the Python tests: the functions that each file passes to `harness.main`.

A *_soak.py is collected only if the command line names it. TESON selects another build's program.
"""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from list_tests import arguments_of_main, names_in

TESTS = Path(__file__).parent
PROGRAM = Path(os.environ.get("TESON", TESTS.parent / "build/release/bin/teson")).absolute()
BUILD = PROGRAM.parents[1]
SKIP_STATUS = 77

os.environ["TESON"] = str(PROGRAM)
# Assertions in the tests' helper modules show their values too.
pytest.register_assert_rewrite(*{path.stem for path in TESTS.glob("*/*.py")} - sys.modules.keys())

import harness  # noqa: E402


class HarnessModule(pytest.Module):
    def collect(self):
        try:
            namespace = vars(self.obj)
        except SystemExit as error:
            if error.code != SKIP_STATUS:
                raise
            pytest.skip(f"{error.__context__}; run tools/setup --test-tools")
        for test in eval(f"[{', '.join(arguments_of_main(self.path))}]", namespace):
            yield pytest.Function.from_parent(self, name=test.__name__, callobj=with_case(test))


def with_case(test):
    """Passes the fixture by position, since a test may give its parameter any name."""

    def run(case):
        __tracebackhide__ = True
        try:
            test(case)
        except harness.Skip as reason:
            pytest.skip(str(reason))

    run.place_as = test
    return run


class Program(pytest.Module):
    """A file that must be `__main__`. It gets the arguments that CTest gives it."""

    obj = None

    def collect(self):
        folders = {"tests": [TESTS.parent, BUILD], "install": [BUILD]}
        whole = {self.path.stem: folders.get(self.path.parent.name, [])}
        for name, arguments in ({name: [name] for name in names_in(self.path)} or whole).items():
            run = functools.partial(run_program, self.path, arguments)
            yield pytest.Function.from_parent(self, name=name, callobj=run)


def run_program(path, arguments):
    env = dict(os.environ)
    if path.parent.name == "python_actors":
        env["PYTHONPATH"] = f"{BUILD}/python:{TESTS}/end_to_end"
    command = [sys.executable, path, *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    if done.returncode == SKIP_STATUS:
        pytest.skip(done.stdout.strip())
    if done.returncode:
        pytest.fail(f"exit status {done.returncode}\n{done.stdout}{done.stderr}", pytrace=False)


def pytest_pycollect_makemodule(module_path, parent):
    # The actor runtime is global to a process, and its procs import the main module.
    in_process = arguments_of_main(module_path) and module_path.parent.name != "python_actors"
    return (HarnessModule if in_process else Program).from_parent(parent, path=module_path)


@pytest.fixture
def case(request):
    """A test's folder and processes. The folder is kept if the test fails."""
    failures, folder = request.session.testsfailed, Path.cwd()
    with mock.patch.dict(os.environ):
        case = harness.Case(Path(tempfile.mkdtemp(prefix="teson-test-")))
        print(f"its files: {case.folder}")
        yield case
        os.chdir(folder)
        case.end()
    if request.session.testsfailed == failures:
        shutil.rmtree(case.folder, ignore_errors=True)
