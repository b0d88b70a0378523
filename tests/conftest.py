"""The fixtures of all Python tests. pyproject.toml describes the markers.

TESON selects another build's program.
"""

import json
import os
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import pytest

TESTS = Path(__file__).parent
PROGRAM = Path(os.environ.get("TESON", TESTS.parent / "build/release/bin/teson")).absolute()

os.environ["TESON"] = str(PROGRAM)
os.environ["TESON_NETWORK_OWNER"] = str(PROGRAM.with_name("teson_network_owner"))
os.environ["PYTHONDONTWRITEBYTECODE"] = "1"  # Tests edit their jobs' modules within a second.
# Stored runs have links to absolute paths. Debian 12's `extractall` has no `filter` to say so.
tarfile.TarFile.extraction_filter = staticmethod(lambda member, _: member)
sys.path.insert(0, str(PROGRAM.parents[1] / "python"))
# Assertions in support code show their values too.
SUPPORT = {path.stem for path in TESTS.glob("support/**/*.py")} | {"harness"}
pytest.register_assert_rewrite(*SUPPORT - sys.modules.keys())

import harness  # noqa: E402
import sweeps  # noqa: E402
from interpreter import needs  # noqa: E402

# These are programs, which tests/CMakeLists.txt runs.
collect_ignore = [path.name for path in TESTS.glob("*_test.py")]


def pytest_report_header():
    return f"TESON_TEST_SEED={sweeps.SEED} TESON_TEST_ALL={int(sweeps.IS_WHOLE)}"


def pytest_make_parametrize_id(val):
    if isinstance(val, (list, tuple)) and all(isinstance(each, (str, int)) for each in val):
        return "-".join(map(str, val))
    return None


@pytest.fixture(scope="session")
def session_folder():
    """Holds fork servers and baselines. All tests of one `make` target share it."""
    with tempfile.TemporaryDirectory(prefix="teson-session-") as own:
        yield os.environ.setdefault("TESON_TEST_SESSION", own)


@pytest.fixture
def forks(request, monkeypatch, session_folder):
    """Applies the marker `forks`. The tests of `make test` start too few processes to gain."""
    marker = request.node.get_closest_marker
    is_quick = not marker("slow") and not marker("soak")
    if not marker("forks") or marker("cold") or is_quick or os.environ.get("TESON_TEST_COLD"):
        return
    (libraries,) = marker("forks").args
    needs(libraries.partition("_")[0])
    namespaces = [f"/proc/self/ns/{kind}" for kind in ("mnt", "net", "pid", "uts")]
    order = {
        "libraries": libraries,
        "folder": session_folder,
        "stand_in": str(TESTS / "support/forks/stand_in.py"),
        "server": str(TESTS / "support/forks/server.py"),
        "namespaces": {path: os.readlink(path) for path in namespaces},
    }
    monkeypatch.setenv("TESON_TEST_FORKS", json.dumps(order))


@pytest.fixture
def cpu_torch(request, monkeypatch):
    """Applies the marker `cpu_torch`, unless the jobs would choose this machine's GPUs.

    Another library path would also cost further fork servers.
    """
    has_gpus = Path("/dev/nvidiactl").exists() or Path("/dev/kfd").exists()
    marker = request.node.get_closest_marker
    if marker("cpu_torch") and not marker("forks") and not has_gpus:
        monkeypatch.setenv("LD_LIBRARY_PATH", str(PROGRAM.parents[1] / "cpu_torch"), prepend=":")


@pytest.fixture
def timeouts(request):
    """A soak test keeps the product's timeouts, which the other tiers raise for a busy machine."""
    lenient = harness.LENIENT.copy()
    if request.node.get_closest_marker("soak"):
        harness.LENIENT.clear()
    yield
    harness.LENIENT[:] = lenient


@pytest.fixture
def case(request, forks, cpu_torch, timeouts):
    """A test's folder and processes. The folder is kept if the test fails."""
    failures = request.session.testsfailed
    working_folder = Path.cwd()
    with mock.patch.dict(os.environ):
        case = harness.Case(Path(tempfile.mkdtemp(prefix="teson-test-")))
        print(f"its files: {case.folder}")
        yield case
        os.chdir(working_folder)
        case.end()
    if request.session.testsfailed == failures:
        shutil.rmtree(case.folder, ignore_errors=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Support code also serves benchmarks, so it has an exception of its own for a skip."""
    try:
        return (yield)
    except harness.Skip as reason:
        pytest.skip(str(reason))


pytest_runtest_setup = pytest_runtest_call


def pytest_runtest_logreport(report):
    """tools/test_gpu keeps each failure at once, since its time may end before pytest's summary."""
    if report.failed and (folder := os.environ.get("TESON_TEST_FAILURES")):
        name = report.nodeid.partition("::")[2]
        Path(folder, f"{name}.txt").write_text(f"{report.capstdout}\n{report.longreprtext}")
