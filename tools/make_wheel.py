"""Makes a manylinux wheel from a finished Debian build, and prints its path.

The wheel bundles every shared library except libtorch and those that manylinux guarantees.
`make wheel` installs the tools that this needs.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
WHEEL_BYTES_MAX = 30_000_000
TORCH_LIBRARIES = ["libtorch.so", "libtorch_cpu.so", "libc10.so"]
SYSTEM_LIBRARY = re.compile(r"(ld-linux.*|lib(c|m|z|dl|rt|pthread|resolv|stdc\+\+|gcc_s))\.so")
# These libraries are compiled into the binaries, so their licences are included too.
STATIC_LIBRARY_HEADERS = [
    "boost/version.hpp",
    "CLI/CLI.hpp",
    "nlohmann/json.hpp",
    "tl/expected.hpp",
    "backtrace.h",
]
CONDITION_WAIT = "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE"
GLIBCXX_3_4_11_HASH = 0x0297F861


def run(*command: str | Path, **variables: str) -> str:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "LC_ALL": "C.UTF-8", **variables}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"wheel: `{' '.join(map(str, command))}` failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def use_older_condition_wait(binary: Path) -> None:
    """Lets what GCC 12 compiled run with GCC 11's libstdc++, which RHEL 9 has.

    std::condition_variable::wait has two symbol versions, and GCC 12 asks for the newer. If
    nothing else needs that version, its entry in .gnu.version_r is pointed to the older one.
    """
    users = re.findall(r"GLIBCXX_3\.4\.30\)? +(\S+)", run("objdump", "-T", binary))
    if set(users) != {CONDITION_WAIT}:
        return
    table = re.findall(r"\] (\.\S+) +\S+ +\S+ (\S+) (\S+)", run("readelf", "-SW", binary))
    sections = {name: (int(offset, 16), int(size, 16)) for name, offset, size in table}
    image = bytearray(binary.read_bytes())
    start, size = sections[".dynstr"]
    names = image[start : start + size]
    newer, older = (names.find(b"\0GLIBCXX_3.4.%d\0" % minor) + 1 for minor in (30, 11))
    if older == 0:
        return
    library, _ = sections[".gnu.version_r"]
    while True:
        _, count, _, first, following = struct.unpack_from("<HHIII", image, library)
        entry = library + first
        for _ in range(count):
            name, step = struct.unpack_from("<II", image, entry + 8)
            if name == newer:
                struct.pack_into("<I", image, entry, GLIBCXX_3_4_11_HASH)
                struct.pack_into("<I", image, entry + 8, older)
            entry += step
        if following == 0:
            break
        library += following
    binary.write_bytes(image)


def libraries_to_bundle(binaries: list[Path]) -> dict[str, Path]:
    """Maps sonames to files. Libraries that only libtorch needs are left to torch."""
    paths = dict(re.findall(r"^\s*(\S+) => (.+) \(", run("ldd", *binaries), re.MULTILINE))
    found: dict[str, Path] = {}
    pending = list(binaries)
    while pending:
        for name in run("patchelf", "--print-needed", pending.pop()).split():
            if name not in found and name not in TORCH_LIBRARIES and not SYSTEM_LIBRARY.match(name):
                found[name] = Path(paths[name]).resolve()
                pending.append(found[name])
    return found


def copy_licences(libraries: list[Path], folder: Path) -> None:
    patterns = [f"*/{library.name}" for library in libraries]
    patterns += [f"*/include/{header}" for header in STATIC_LIBRARY_HEADERS]
    folder.mkdir()
    for package in {line.split(":")[0] for line in run("dpkg", "-S", *patterns).splitlines()}:
        notice = Path("/usr/share/doc", package, "copyright").read_bytes()
        (folder / package).write_bytes(notice)
        # Debian's notices refer to the full texts of common licences.
        for text in Path("/usr/share/common-licenses").iterdir():
            if bytes(text) in notice:
                shutil.copy(text, folder)


def unpacked_python_package(scratch: Path, torch_version: str) -> Path:
    """Builds pyproject.toml's wheel without compiling, and returns its unpacked contents."""
    pip = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation"]
    run(*pip, "-w", scratch, ROOT, SKBUILD_WHEEL_CMAKE="false", SKBUILD_WHEEL_PLATLIB="true")
    (wheel,) = scratch.glob("*.whl")
    contents = scratch / "contents"
    shutil.unpack_archive(wheel, contents, "zip")
    wheel.unlink()
    # Only the worker needs the build's torch, so pip leaves another in place unless it is asked.
    (metadata,) = contents.glob("*.dist-info/METADATA")
    pin = (
        "Requires-Dist: torch\nProvides-Extra: train\n"
        f'Requires-Dist: torch=={torch_version}; extra == "train"'
    ).encode()
    metadata.write_bytes(re.sub(rb"Requires-Dist: torch[>=]\S+", pin, metadata.read_bytes()))
    return contents


def make_wheel(build: Path, scratch: Path) -> Path:
    torch_version = (build / "torch_version").read_text()
    contents = unpacked_python_package(scratch, torch_version)
    built, package = build / "python/teson", contents / "teson"
    names = ["bin/teson", "bin/teson-worker", *(path.name for path in built.glob("*.so"))]
    (package / "bin").mkdir()
    shutil.copy(build / "torch_version", package / "bin")
    for name in names:
        # The symbols stay, for the stack traces of a hung worker.
        run("strip", "--strip-debug", "-o", package / name, built / name)
        use_older_condition_wait(package / name)
    run("patchelf", "--set-rpath", "$ORIGIN/../../torch/lib", package / "bin/teson-worker")
    run("patchelf", "--set-rpath", "$ORIGIN/../torch/lib", package / "rank_torch.so")

    libraries = libraries_to_bundle([built / name for name in names])
    patched = scratch / "libraries"
    patched.mkdir()
    for name, path in libraries.items():
        shutil.copy(path, patched / name)
        use_older_condition_wait(patched / name)
    (licences,) = contents.glob("*.dist-info/licenses")
    copy_licences(list(libraries.values()), licences / "bundled")

    tag = f"--build-number={torch_version}_torch"
    run(sys.executable, "-m", "wheel", "pack", tag, "-d", scratch, contents)
    repair = [sys.executable, "-m", "auditwheel", "repair"]
    repair += [f"--exclude={name}" for name in TORCH_LIBRARIES]
    (wheel,) = scratch.glob("*.whl")
    run(*repair, "-w", scratch / "repaired", wheel, AUDITWHEEL_LD_LIBRARY_PATH=str(patched))
    (wheel,) = scratch.glob("repaired/*.whl")
    return wheel


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a build folder, such as build/release")
    parser.add_argument("output", type=Path, help="the folder that receives the wheel")
    arguments = parser.parse_args()
    if not (arguments.build / "bin/teson-worker").exists():
        parser.error(f"'{arguments.build}' has no teson-worker; run `make programs` first")
    with tempfile.TemporaryDirectory() as scratch:
        wheel = make_wheel(arguments.build.resolve(), Path(scratch))
        if (size := wheel.stat().st_size) >= WHEEL_BYTES_MAX:
            sys.exit(f"wheel: expected under {WHEEL_BYTES_MAX:,} bytes, found {size:,}")
        arguments.output.mkdir(parents=True, exist_ok=True)
        print(shutil.copy(wheel, arguments.output))


if __name__ == "__main__":
    main()
