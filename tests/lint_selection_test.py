"""Checks which files `make lint` gives to each linter, in a scratch repository."""

import runpy
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

LINT = runpy.run_path(str(Path(__file__).resolve().parent.parent / "tools/lint.py"))


class Selection(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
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

    def test_new_files_go_to_the_linters_of_their_language(self):
        for name in ("a.cpp", "a_test.cpp", "tests/helper.py", "deleted.py", "notes.md"):
            self.write(name)
        self.commit()
        (self.root / "deleted.py").unlink()
        for name in ("año 1.h", "b.py", "c.sh", "build/ignored.py"):
            self.write(name)
        self.write("tools/run", "#!/usr/bin/env bash")
        self.write("tools/plot", "#!/usr/bin/python3")
        status = self.git("status", "--short")
        for linter in ("clang-format", "clang-tidy"):
            self.assertEqual(self.selected(linter), ["a.cpp", "a_test.cpp", "año 1.h"])
        self.assertEqual(self.selected("ruff"), ["b.py", "tests/helper.py", "tools/plot"])
        self.assertEqual(self.selected("mypy"), ["b.py", "tools/plot"])
        self.assertEqual(self.selected("shellcheck"), ["c.sh", "tools/run"])
        self.assertEqual(self.git("status", "--short"), status)

    def test_old_files_stay_old_when_edited_moved_or_copied(self):
        self.write("edited.py", "edited")
        (self.root / "moved.cpp").unlink()
        self.write("other/a.cpp", "edited", like="moved.cpp")
        self.commit()
        (self.root / "unstaged.h").unlink()
        self.write("other/b.h", "edited", like="unstaged.h")
        self.write("other/c.cpp", like="copied.cpp")
        self.assertEqual(LINT["new_files"](self.root, self.baseline), [])

    def test_a_checkout_without_the_baseline_says_what_to_do(self):
        self.write("new.py")
        self.commit()
        self.git("clone", "--depth=1", self.root.as_uri(), "shallow")
        with tempfile.TemporaryDirectory() as archive:
            for root in (self.root / "shallow", Path(archive)):
                with self.assertRaisesRegex(SystemExit, "git fetch --unshallow"):
                    LINT["new_files"](root, self.baseline)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
