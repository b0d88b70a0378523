"""Runs clang-tidy over our sources, several at once, and remembers what passed: a file is looked at again only when it, a
header of ours, its flags or the rules have changed. As with ccache, all checkouts share what is remembered, in ~/.cache/teson/tidy.

    tools/tidy.py BUILD_FOLDER STATE_FOLDER [-j N] [--only-named] [file…]

A named file that the build does not compile, such as a header, is checked with the flags of the nearest source.
"""

import argparse
import concurrent.futures
import hashlib
import json
import os
import pathlib
import re
import shlex
import subprocess
import sys

from compile_commands import compile_commands

ROOT = pathlib.Path(__file__).resolve().parent.parent
PASSED = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache", "teson/tidy")
TESTS = ("_test", "_fuzz")  # and programs in folders named testing/
NOT_FOR_TESTS = (
    "-clang-analyzer-*",  # every path of theirs runs under the sanitizers; to follow all takes most of the time
    "-bugprone-throwing-static-initialization",  # ends the test, as it should
    "-bugprone-random-generator-seed",  # the same numbers each time, as it should be
    "-bugprone-unchecked-string-to-number-conversion",  # what they read they have written
    "-cppcoreguidelines-virtual-class-destructor",  # of fixtures, which GoogleTest makes and ends
)
# `make lint` follows fewer paths through a function than `make check`, which has the analyzer's default of 225,000 nodes.
SHORT_ANALYSIS = [f"--extra-arg={word}" for word in ("-Xclang", "-analyzer-config", "-Xclang", "max-nodes=10000")]
GCC_ONLY = ("-Winvalid-pch", "-Wno-tsan", "-Wno-subobject-linkage", "-Wno-maybe-uninitialized", "-fvect-cost", "--param")
INCLUDE = re.compile(r'^\s*#include "([^"]+)"', re.M)


def plain_command(entry):
    """The compile command as clang understands it: no launcher, no GCC precompiled header, no flag of GCC alone."""
    words = shlex.split(entry["command"])
    while not words[0].endswith(("c++", "g++", "clang++")):
        words.pop(0)
    kept, skip = [], False
    for position, word in enumerate(words):
        if skip:
            skip = False
        elif word == "-include" and "cmake_pch" in words[position + 1]:
            skip = True
        elif not word.startswith(GCC_ONLY):
            kept.append(word)
    return shlex.join([*kept, "-Wno-deprecated-declarations", "-Wno-c2y-extensions"])


def without_root(text):
    return text.replace(re.escape(str(ROOT)), "").replace(str(ROOT), "").encode()


def contents_hash(path, seen=None):
    """Of a file and of every header of ours that it reaches."""
    seen = {} if seen is None else seen
    if path in seen or not path.exists():
        return seen
    text = path.read_text(errors="replace")
    seen[path] = hashlib.sha256(without_root(text)).hexdigest()
    for name in INCLUDE.findall(text):
        contents_hash(ROOT / name, seen)
        contents_hash((path.parent / name).resolve(), seen)
    return seen


def stamp_of(path, rules):
    digest = hashlib.sha256(rules)
    for name, value in sorted(contents_hash(path).items()):
        digest.update(without_root(f"{name} {value}"))
    return digest.hexdigest()


def header_filter(path, wanted):
    """The option that limits findings in headers to the wanted ones."""
    names = sorted(re.escape(str(name)) for name in contents_hash(path) if name in wanted)
    return f"--header-filter=^({'|'.join(names)})$"


def is_test(path):
    return path.stem.endswith(TESTS) or path.parent.name == "testing"


def groups_of_sources(build):
    """The sources of each unity build, with its tests apart from the others, because other checks apply to them."""
    for unit in json.loads((build / "compile_commands.json").read_text()):
        if "/Unity/" in unit["file"]:
            sources = {pathlib.Path(name) for name in INCLUDE.findall(pathlib.Path(unit["file"]).read_text())}
            yield {path for path in sources if is_test(path)}
            yield {path for path in sources if not is_test(path)}


def join_units(build, state, wanted, entries):
    """Returns the files that check all wanted ones, and adds their commands to `entries`. Most time goes into libraries' headers, so
    sources of one unity build are checked together, and a header only through a source that includes it."""
    sources = {path for path in wanted if path.suffix == ".cpp"}
    files = sources | wanted.difference(*(contents_hash(path) for path in sources))
    by_file = {entry["file"]: entry for entry in entries}
    for group in groups_of_sources(build):
        members = sorted(files & group)
        if len(members) < 2:
            continue
        # By this name, clang's analyzer knows to look into the included sources.
        joined = state / f"UnifiedSource-{members[-1].relative_to(ROOT).as_posix().replace('/', '-')}"
        joined.write_text("".join(f'#include "{path}"  // NOLINT(bugprone-suspicious-include)\n' for path in members))
        entry = by_file[str(members[-1])]
        entries.append({**entry, "file": str(joined), "command": entry["command"].replace(entry["file"], str(joined))})
        files = files.difference(members) | {joined}
    return files


def run_one(tidy, database, path, options):
    command = [tidy, "-p", str(database), "--quiet", "--warnings-as-errors=*", *options, str(path)]
    if is_test(path):
        command.insert(1, "--checks=" + ",".join(NOT_FOR_TESTS))
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + ("" if done.returncode == 0 else done.stderr)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("build", type=pathlib.Path)
    parser.add_argument("state", type=pathlib.Path)
    parser.add_argument("-j", type=int, default=os.cpu_count())
    parser.add_argument("--only-named", action="store_true", help="ignore findings in headers that are not named")
    parser.add_argument("files", nargs="*", type=pathlib.Path)
    arguments = parser.parse_intermixed_args()
    state = arguments.state.resolve()
    state.mkdir(parents=True, exist_ok=True)
    tidy = str(ROOT / "build/venv/bin/clang-tidy")

    if not (arguments.build / "compile_commands.json").exists():
        sys.exit(f"clang-tidy: {arguments.build} has no compile_commands.json; run `make configure`")
    entries = compile_commands(arguments.build)
    entries = [e for e in entries if pathlib.Path(e["file"]).is_relative_to(ROOT)
               and not pathlib.Path(e["file"]).is_relative_to(ROOT / "build")]
    for entry in entries:
        entry["command"] = plain_command(entry)
    wanted = {path.resolve() for path in arguments.files}
    files = join_units(arguments.build, state, wanted, entries) if arguments.only_named else wanted
    (state / "compile_commands.json").write_text(json.dumps(entries))

    rules = (ROOT / ".clang-tidy").read_bytes() + pathlib.Path(__file__).read_bytes() + subprocess.check_output([tidy, "--version"])
    commands = {entry["file"]: entry["command"] for entry in entries}
    PASSED.mkdir(parents=True, exist_ok=True)
    work = []
    for path in sorted(files or {pathlib.Path(e["file"]) for e in entries}):
        options = [header_filter(path, wanted), *SHORT_ANALYSIS] if arguments.only_named else []
        stamp = PASSED / stamp_of(path, rules + without_root(" ".join([str(path), commands.get(str(path), ""), *options])))
        if not stamp.exists():
            work.append((path, options, stamp))

    failures = 0
    with concurrent.futures.ThreadPoolExecutor(arguments.j) as pool:
        futures = {pool.submit(run_one, tidy, state, path, options): (path, stamp) for path, options, stamp in work}
        for future in concurrent.futures.as_completed(futures):
            path, stamp = futures[future]
            code, text = future.result()
            if code == 0:
                stamp.touch()
            else:
                failures += 1
                print(f"{path.relative_to(ROOT)}\n{text}", flush=True)
    print(f"clang-tidy: {len(work)} files looked at, {failures} with findings")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
