"""The program finds its Python package where pip puts it."""

import os
import shutil

from harness import TESON
from interpreter import PACKAGE, PYTHON
from user import run


def test_a_python_without_teson_gets_the_package_around_the_program(tmp_path):
    package = tmp_path / "site-packages/teson"
    (package / "bin").mkdir(parents=True)
    for each in (PACKAGE / "teson").iterdir():
        if each.name != "bin":
            (package / each.name).symlink_to(each)
    program = shutil.copy(TESON, package / "bin")
    (tmp_path / "a.py").write_text("import teson\nprint(teson.__file__)\n")
    environment = os.environ | {"TESON_PYTHON": str(PYTHON), "PYTHONPATH": ""}
    assert str(package / "__init__.py") in run(
        program, "run", "a.py", cwd=tmp_path, env=environment
    )
