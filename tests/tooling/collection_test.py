"""How tests are collected and listed for CTest, and the rules for their files."""

import ast
import os
import re
import shutil
import subprocess
import sys

import pytest
import sweeps
from harness import SOURCE

pytestmark = pytest.mark.slow

TESTS = SOURCE / "tests"
FILES = {
    "end_to_end/sample_test.py": """
import os
import harness, helper
def passes(case):
    os.environ["LEAKED"] = "1"
    assert case.folder.is_dir() and harness.LENIENT
def is_isolated(_):
    assert "LEAKED" not in os.environ
def fails(case):
    helper.assert_answer(40 + 1)
def lacks_something(case):
    raise harness.Skip("no unicorn")
def is_not_listed(case):
    assert False
harness.main(passes, is_isolated, fails, lacks_something)
""",
    "end_to_end/long_soak.py": "from harness import *\ndef long(_): assert not LENIENT\nmain(long)",
    "support/helper.py": "def assert_answer(found):\n    assert found == 42\n",
    "subject/library_test.py": "from preparing import need\nneed('absent')\n",
    "subject/tiers_test.py": """
import pytest
pytestmark = pytest.mark.one_process
@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_together(number): pass
@pytest.mark.soak
@pytest.mark.waits
@pytest.mark.parametrize("words", [["a", "b"], ["c"]])
def test_apart(words): pass
""",
}


@pytest.fixture
def run_pytest(tmp_path):
    """Runs it on FILES, with the project's configuration and support code."""
    shutil.copy(SOURCE / "pyproject.toml", tmp_path)
    shutil.copytree(TESTS / "support", tmp_path / "tests/support")
    copies = {
        name: (TESTS / name).read_text() for name in ("conftest.py", "end_to_end/conftest.py")
    }
    for name, text in (FILES | copies).items():
        (tmp_path / "tests" / name).parent.mkdir(exist_ok=True)
        (tmp_path / "tests" / name).write_text(text)
    env = os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": str(TESTS / "end_to_end")}

    def run(*words):
        command = [sys.executable, "-m", "pytest", *words]
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout

    return run


def test_harness_files_report_values_tracebacks_and_skips(run_pytest):
    printed = run_pytest()
    for part in ("assert 41 == 42", "sample_test.py:10:", "no unicorn", "it needs absent"):
        assert part in printed
    assert "1 failed, 4 passed, 2 skipped, 3 deselected in" in printed
    assert "= 3 passed, 1 skipped, 6 deselected in" in run_pytest("-m", "soak")


def test_ctest_gets_names_and_labels(run_pytest, tmp_path):
    run_pytest("--collect-only", "-m", "", "-p", "ctest_listing", "--ctest-file=listing")
    lines = (tmp_path / "listing").read_text().splitlines()
    assert dict(re.findall(r"\[==\[(.*?)\]==\]", line)[:2] for line in lines) == {
        "sample.passes": "python",
        "sample.is_isolated": "python",
        "sample.fails": "python",
        "sample.lacks_something": "python",
        "long_soak.long": "python;soak",
        "slow.tiers": "python;slow",
        "tiers.apart.a-b": "python;soak;waits",
        "tiers.apart.c": "python;soak;waits",
        "slow.library": "python;slow",
        "library": "python;soak",
    }


def test_consecutive_seeds_cover_a_sweep(monkeypatch):
    monkeypatch.setattr(sweeps, "IS_WHOLE", False)
    seen = []
    for seed in range(1234, 1238):
        monkeypatch.setattr(sweeps, "SEED", seed)
        seen += sweeps.sample(range(11), 3)
    assert len(seen) == 12 and set(seen) == set(range(11))
    monkeypatch.setattr(sweeps, "IS_WHOLE", True)
    assert sweeps.sample("abc", 1) == ["a", "b", "c"]


def test_no_test_imports_or_hides_another():
    for path in set(TESTS.glob("*/*_test.py")) - set(TESTS.glob("end_to_end/*")):
        text = path.read_text()
        assert not re.search(r"^ *(from|import) \w+_(test|soak)\b", text, re.M), path
        names = [node.name for node in ast.parse(text).body if isinstance(node, ast.FunctionDef)]
        assert len(names) == len(set(names)), path
