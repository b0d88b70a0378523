"""Checks which files `make lint` gives to each linter, in a scratch repository."""

import runpy
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import SOURCE

pytestmark = pytest.mark.one_process

LINT = runpy.run_path(str(SOURCE / "tools/lint.py"))


class Repository:
    def __init__(self, root):
        self.root = root
        self.git("init")
        self.write(".gitignore", "/build/")
        for name in ("edited.py", "moved.cpp", "unstaged.h", "copied.cpp"):
            self.write(name)
        self.baseline = self.commit()

    def git(self, *words):
        settings = ["-c", "user.name=Test", "-c", "user.email=test@example.org"]
        command = ["git", *settings, "-c", "commit.gpgsign=false", *words]
        return subprocess.check_output(command, cwd=self.root, text=True, stderr=subprocess.PIPE)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "-m", "Change files")
        return self.git("rev-parse", "HEAD").strip()

    def write(self, name, first_line="", like=None):
        path = self.root / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(first_line + "\n" + f"# {like or name}\n" * 20)

    def selected(self, linter):
        return LINT["files_for"](linter, self.root, LINT["new_files"](self.root, self.baseline))


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def test_new_files_go_to_the_linters_of_their_language(repository):
    for name in ("a.cpp", "a_test.cpp", "tests/helper.py", "deleted.py", "notes.md"):
        repository.write(name)
    repository.commit()
    (repository.root / "deleted.py").unlink()
    for name in ("año 1.h", "b.py", "c.sh", "build/ignored.py"):
        repository.write(name)
    repository.write("tools/run", "#!/usr/bin/env bash")
    repository.write("tools/plot", "#!/usr/bin/python3")
    status = repository.git("status", "--short")
    for linter in ("clang-format", "clang-tidy"):
        assert repository.selected(linter) == ["a.cpp", "a_test.cpp", "año 1.h"]
    assert repository.selected("ruff") == ["b.py", "tests/helper.py", "tools/plot"]
    assert repository.selected("mypy") == ["b.py", "tools/plot"]
    assert repository.selected("shellcheck") == ["c.sh", "tools/run"]
    assert repository.git("status", "--short") == status


def test_old_files_stay_old_when_edited_moved_or_copied(repository):
    repository.write("edited.py", "edited")
    (repository.root / "moved.cpp").unlink()
    repository.write("other/a.cpp", "edited", like="moved.cpp")
    repository.commit()
    (repository.root / "unstaged.h").unlink()
    repository.write("other/b.h", "edited", like="unstaged.h")
    repository.write("other/c.cpp", like="copied.cpp")
    assert LINT["new_files"](repository.root, repository.baseline) == []


def test_an_old_file_stays_old_when_rewritten_and_then_moved(repository):
    repository.write("edited.py", like="something else")
    repository.commit()
    repository.git("mv", "edited.py", "rewritten.py")
    repository.commit()
    assert LINT["new_files"](repository.root, repository.baseline) == []


def test_a_checkout_without_the_baseline_says_what_to_do(repository):
    repository.write("new.py")
    repository.commit()
    repository.git("clone", "--depth=1", repository.root.as_uri(), "shallow")
    with tempfile.TemporaryDirectory() as archive:
        for root in (repository.root / "shallow", Path(archive)):
            with pytest.raises(SystemExit, match="git fetch --unshallow"):
                LINT["new_files"](root, repository.baseline)
