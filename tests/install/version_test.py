"""`teson --version` names the wheel's version, and the commit if there is one."""

import re
import runpy

from interpreter import BUILD
from user import SOURCE, run


def test_the_program_and_the_wheel_agree():
    metadata = runpy.run_path(str(SOURCE / "tools/package_metadata.py"))["dynamic_metadata"]
    version = metadata(None, None)["version"]
    assert re.fullmatch(r"\d+\.\d+\.\d+(\.dev0)?", version)
    assert run(BUILD / "bin/teson", "--version").split()[0] == version
    is_released = f"\n## {version.removesuffix('.dev0')} " in (SOURCE / "CHANGELOG.md").read_text()
    assert is_released != version.endswith(".dev0")


def test_only_a_new_commit_of_our_own_changes_the_source(tmp_path):
    output = tmp_path / "version.cpp"

    def generate(source):
        words = [f"-DSOURCE={source}", "-DVERSION=1.2.3", f"-DOUTPUT={output}"]
        run("cmake", *words, "-P", SOURCE / "cmake/Version.cmake")
        return output.read_text().split('"')[1], output.stat().st_mtime_ns

    assert generate(tmp_path)[0] == "1.2.3"
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    run(*git, "init")
    run(*git, "commit", "--allow-empty", "--no-gpg-sign", "--message=first")
    first = generate(tmp_path)
    assert first[0] == f"1.2.3 ({run(*git, 'rev-parse', 'HEAD')[:8]})"
    assert generate(tmp_path) == first
    (tmp_path / "unpacked").mkdir()
    assert generate(tmp_path / "unpacked")[0] == "1.2.3"
