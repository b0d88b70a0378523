"""A fork of tests/support/forks behaves like the Python that it stands for."""

import os
import re
import signal
import subprocess

import pytest
from harness import wait_until
from interpreter import PYTHON, python

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch"), pytest.mark.one_process]

SCRIPT = """import atexit, os, sys
print("torch" in sys.modules)
print(__name__, __file__, sys.argv, sys.path, os.getcwd(), input(), os.listdir("/proc/self/fd"))
sys.stdout.flush()
atexit.register(print, "at exit")
(unclosed := open("file", "w")).write("kept")
"""


@pytest.fixture(autouse=True)
def needs_the_hook(case):
    is_installed = any(PYTHON.parents[1].glob("lib/*/site-packages/zz_teson_tests.pth"))
    if not is_installed or "TESON_TEST_FORKS" not in os.environ:
        pytest.skip("forks are off; run tools/setup --test-tools, and unset TESON_TEST_COLD")


@pytest.mark.parametrize(
    "end",
    [
        "",
        "sys.exit(3)",
        "sys.exit('no')",
        "1 / 0",
        "os.kill(os.getpid(), 9)",
        "os.kill(os.getpid(), 15)",
    ],
)
def test_a_script_sees_and_leaves_the_same(case, end):
    def outcome():
        done = python(case, "a.py", "é b", input="typed")
        files = (case.folder / "file").read_text()
        return *done.stdout.splitlines(), done.stderr.splitlines()[-1:], done.returncode, files

    (case.folder / "a.py").write_text(SCRIPT + end)
    forked = outcome()
    del os.environ["TESON_TEST_FORKS"]
    cold = outcome()
    assert (forked[0], cold[0]) == ("True", "False") and forked[1:] == cold[1:]


def test_forks_have_their_own_seeds_and_two_hash_seeds(case):
    (case.folder / "a.py").write_text(
        "import numpy, random, torch\n"
        "print(hash('a'), random.random(), numpy.random.rand(), torch.initial_seed())"
    )
    os.environ.pop("PYTHONHASHSEED", None)
    os.environ["TORCH_UNDER_TEST"] = "1"  # No other test takes turns at these servers.
    columns = zip(*(python(case, "a.py").stdout.split() for _ in range(4)))
    assert [len(set(column)) for column in columns] == [2, 4, 4, 4]


def test_blocked_and_ignored_signals_are_those_of_its_own_start(case):
    def masks(*options):
        command = ["env", *options, PYTHON, case.folder / "a.py"]
        found = re.findall("Sig(?:Blk|Ign):(.*)", subprocess.check_output(command, text=True))
        # Signals 32 and 33 belong to glibc, and no program can set them.
        return [int(mask, 16) & ~(0b11 << 31) for mask in found]

    (case.folder / "a.py").write_text("print(open('/proc/self/status').read())")
    for options in (["--block-signal=TERM", "--ignore-signal=HUP"], [], []):
        assert masks(*options) == masks(*options, "--unset=TESON_TEST_FORKS") != []


def test_signals_reach_the_fork_and_it_dies_with_its_stand_in(case):
    (case.folder / "a.py").write_text(
        "import os, signal, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: print('got it'))\n"
        "print(os.getpid())\nfor _ in range(600): time.sleep(0.1)"
    )
    with subprocess.Popen([PYTHON, case.folder / "a.py"], stdout=subprocess.PIPE) as stand_in:
        fork = int(stand_in.stdout.readline())
        stand_in.send_signal(signal.SIGTERM)
        answer = stand_in.stdout.readline()
        stand_in.kill()
    assert answer == b"got it\n" and fork != stand_in.pid
    wait_until(lambda: not os.path.exists(f"/proc/{fork}"), 10, lambda: "the fork lives on")
