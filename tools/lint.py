"""Runs the linters on every file added since the baseline commit, tracked or not."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BASELINE = "8c7a1daba0e226375214b03efd0e6d7e084b44cc"
LINTERS = {
    "clang-format": "c++",
    "ruff": "python",
    "shellcheck": "shell",
    "mypy": "python",
    "clang-tidy": "c++",
}
SUFFIXES = {
    ".h": "c++",
    ".cpp": "c++",
    ".py": "python",
    ".pyi": "python",
    ".sh": "shell",
    ".bash": "shell",
}


def git(root: Path, *words: str, index: Path | None = None) -> str:
    environment = {**os.environ, "GIT_INDEX_FILE": str(index)} if index else None
    return subprocess.check_output(["git", *words], cwd=root, env=environment, text=True)


def moved_files(root: Path, baseline: str) -> set[str]:
    """Returns where commits have moved the baseline's files, however much those had changed."""
    names = set(git(root, "ls-tree", "-r", "--name-only", "-z", baseline).split("\0"))
    options = ["--reverse", "--find-renames", "-l0", "--diff-filter=R", "--name-status", "-z"]
    words = git(root, "log", *options, "--format=", f"{baseline}..HEAD").split("\0")
    for source, target in zip(words[1::3], words[2::3]):
        if source in names:
            names.remove(source)
            names.add(target)
    return names


def new_files(root: Path, baseline: str) -> list[Path]:
    """Returns the added files, except older files that were moved or copied unchanged."""
    probe = ["git", "cat-file", "-e", f"{baseline}^{{commit}}"]
    if subprocess.run(probe, cwd=root, capture_output=True, check=False).returncode != 0:
        sys.exit(
            f"lint: cannot tell which files are new, because commit {baseline[:7]} is not in "
            "this checkout. In a shallow clone, run `git fetch --unshallow`; "
            "instead of a source archive, use `git clone`."
        )
    # A scratch index lets Git detect moves that are not staged yet.
    with tempfile.TemporaryDirectory() as folder:
        index = Path(folder) / "index"
        git(root, "read-tree", "HEAD", index=index)
        git(root, "add", "--intent-to-add", ".", index=index)
        options = ["--find-renames", "-l0", "--diff-filter=A", "--name-only", "-z"]
        added = git(root, "diff", *options, baseline, "--", index=index).split("\0")
    moved = moved_files(root, baseline)
    names = [name for name in added if (root / name).is_file() and name not in moved]
    old = set(git(root, "rev-list", "--objects", "--no-object-names", baseline).split())
    hashes = git(root, "hash-object", "--", *names).split()
    return [Path(name) for name, digest in zip(names, hashes) if digest not in old]


def language_of(path: Path) -> str | None:
    if path.suffix in SUFFIXES:
        return SUFFIXES[path.suffix]
    with path.open("rb") as file:
        first_line = file.readline(200)
    if re.match(rb"#!.*\bpython", first_line):
        return "python"
    return "shell" if re.match(rb"#!.*\b(ba|da)?sh\b", first_line) else None


def is_test(path: Path) -> bool:
    return "tests" in path.parts or path.stem.endswith("_test")


def files_for(linter: str, root: Path, files: list[Path]) -> list[str]:
    if linter == "clang-tidy":  # The mock GPUs need CUDA's headers, which only check-cuda installs.
        files = [path for path in files if path.parent != Path("tests/cuda/mock")]
    return [
        str(path)
        for path in files
        if language_of(root / path) == LINTERS[linter] and not (linter == "mypy" and is_test(path))
    ]


def commands_of(linter: str, build: str, jobs: int) -> list[list[str]]:
    """Returns the commands to which the file names are appended."""
    program = f"build/venv/bin/{linter}"
    tidy = [sys.executable, "tools/tidy.py", build, "build/lint/tidy", f"-j{jobs}"]
    return {
        "clang-format": [[program, "--dry-run", "-Werror"]],
        "ruff": [[program, "check", "--quiet"], [program, "format", "--quiet", "--diff"]],
        "shellcheck": [["shellcheck", "--external-sources"]],
        "mypy": [[program, "--no-error-summary"]],
        "clang-tidy": [[*tidy, "--only-named"]],
    }[linter]


def passes(command: list[str]) -> bool:
    try:
        return subprocess.run(command, cwd=ROOT, check=False).returncode == 0
    except FileNotFoundError:
        print(f"lint: {command[0]} is not installed; run `tools/setup --lint-tools`", flush=True)
        return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("linters", nargs="*", help=f"any of {', '.join(LINTERS)} (default: all)")
    parser.add_argument("--build", default="build/release", help="a configured build folder")
    parser.add_argument("-j", "--jobs", type=int, default=os.cpu_count() or 1)
    arguments = parser.parse_args()
    for linter in arguments.linters:
        if linter not in LINTERS:
            parser.error(f"unknown linter '{linter}' (expected {', '.join(LINTERS)})")

    added = new_files(ROOT, BASELINE)
    failed = []
    for linter in arguments.linters or LINTERS:
        files = files_for(linter, ROOT, added)
        print(f"lint: {linter} on {len(files)} file(s)", flush=True)
        commands = commands_of(linter, arguments.build, arguments.jobs) if files else []
        results = [passes(command + files) for command in commands]
        if not all(results):
            failed.append(linter)
    if failed:
        sys.exit(f"lint: failed in {', '.join(failed)}")
    print("lint: all passed")


if __name__ == "__main__":
    main()
