"""What `make test` ends with: each skipped test with its reason, then one line that counts all, and the exit status of ctest."""

import pathlib
import subprocess
import sys
import tempfile

PROJECT = r"""cmake_minimum_required(VERSION 3.25)
project(sample NONE)
enable_testing()
add_test(NAME good COMMAND sh -c "echo skipped")
add_test(NAME wheel COMMAND sh -c "seq 2000; echo 'skipped wheel: it cannot be had here'; echo 'ok another'; exit 77")
add_test(NAME silent COMMAND sh -c "exit 77")
add_test(NAME google COMMAND sh -c "printf 'a.cpp:7: Skipped\\nneeds two processors\\n\\n[  SKIPPED ] A.b (0 ms)\\n'")
set_tests_properties(wheel silent PROPERTIES SKIP_RETURN_CODE 77)
set_tests_properties(google PROPERTIES SKIP_REGULAR_EXPRESSION "\\[  SKIPPED \\]")
"""
BAD = """add_test(NAME bad COMMAND sh -c "exit 3")
add_test(NAME missing COMMAND /no/such/program)
"""
SKIPPED = ["skipped wheel: it cannot be had here", "skipped silent: it does not say why",
           "skipped google: needs two processors"]


def last_lines(source, folder, project):
    (folder / "CMakeLists.txt").write_text(project)
    subprocess.run(["cmake", "-S", folder, "-B", folder / "build"], stdout=subprocess.DEVNULL, check=True)
    done = subprocess.run([source / "tools/test", folder / "build"], capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.splitlines()[-4:]


def main():
    source = pathlib.Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        for project, expected in [(PROJECT, (0, SKIPPED + ["1 passed, 0 failed, 3 skipped"])),
                                  (PROJECT + BAD, (8, SKIPPED + ["1 passed, 2 failed, 3 skipped"]))]:
            found = last_lines(source, folder, project)
            if found != expected:
                sys.exit(f"expected {expected}\n   found {found}")


if __name__ == "__main__":
    main()
