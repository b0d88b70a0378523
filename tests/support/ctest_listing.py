"""A pytest plugin that lists the collected tests for CTest (cmake/PythonTests.cmake).

tests/FOLDER/FILE_test.py::test_NAME[ID] becomes FILE.NAME.ID, after "slow." if that is its tier.
Its markers become labels.
"""

import pathlib
import re

LABELS = ("slow", "soak", "waits", "alone")
skipped_files = []


def pytest_addoption(parser):
    parser.addoption("--ctest-file", type=pathlib.Path)


def pytest_collectreport(report):
    if report.skipped:
        skipped_files.append(report.nodeid)


def name_of(node):
    file, _, function = node.partition("::")
    words = re.findall(r"[\w-]+", function.removeprefix("test_"))
    return ".".join([pathlib.Path(file).stem.removesuffix("_test"), *words])


def entries(items):
    """Yields each test's name, labels and arguments for pytest."""
    for item in items:
        labels = [label for label in LABELS if item.get_closest_marker(label)]
        if item.get_closest_marker("one_process") and "soak" not in labels:
            file = item.nodeid.partition("::")[0]
            tier = "slow" if "slow" in labels else "not slow and not soak"
            yield name_of(file), labels, ["-m", tier, file]
        else:
            yield name_of(item.nodeid), labels, ["-m", "soak or not soak", item.nodeid]
    # They lack a library that only these tiers install, which should then report the skip.
    for file in skipped_files:
        for tier in ("slow", "soak"):
            yield name_of(file), [tier], ["-m", tier, file]


def pytest_collection_finish(session):
    lines = {}
    for name, labels, arguments in entries(session.items):
        if "slow" in labels:
            name = f"slow.{name}"
        words = [name, ";".join(["python", *labels]), *arguments]
        line = f"add_pytest({' '.join(f'[==[{word}]==]' for word in words)})\n"
        assert lines.setdefault(name, line) == line, f"two tests are called {name}"
    session.config.getoption("ctest_file").write_text("".join(lines.values()))
