"""pytest runs the functions of a harness file, and reports their values, tracebacks and skips."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

FILES = {
    "sample_test.py": """
import os
import harness, helper
def passes(case):
    os.environ["LEAKED"] = "1"
    assert case.folder.is_dir() and harness.SHARES_MACHINE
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
    "helper.py": "def assert_answer(found):\n    assert found == 42\n",
    "library_test.py": "from support import main, need\nneed('absent')\nmain(print)\n",
    "program_test.py": "import sys\nsys.exit('the program has failed')\n",
    "long_soak.py": "assert False\n",
}
EXPECTED = [
    "assert 41 == 42",
    "sample_test.py:10:",
    "no unicorn",
    "No module named 'absent'",
    "the program has failed",
    "2 failed, 2 passed, 2 skipped in",
]


def main():
    source = Path(sys.argv[1]).absolute()
    pytest = source / "build/venv/bin/pytest"
    if not pytest.exists():
        print("skipped: no pytest, which tools/setup installs")
        sys.exit(77)
    with tempfile.TemporaryDirectory() as root:
        tests = Path(root, "tests")
        (tests / "sample").mkdir(parents=True)
        shutil.copy(source / "pyproject.toml", root)
        for name in "conftest list_tests end_to_end/harness fine_tuning/support".split():
            (tests / name).parent.mkdir(exist_ok=True)
            shutil.copy(source / f"tests/{name}.py", tests / f"{name}.py")
        for name, text in FILES.items():
            (tests / "sample" / name).write_text(text)
        env = {**os.environ, "TMPDIR": root, "CI": ""}
        done = subprocess.run([pytest], cwd=root, env=env, capture_output=True, text=True)
    missing = [part for part in EXPECTED if part not in done.stdout]
    assert done.returncode == 1 and not missing, f"{missing}\n{done.stdout}{done.stderr}"


if __name__ == "__main__":
    main()
