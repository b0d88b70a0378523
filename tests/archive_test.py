# ctest: labels=soak timeout=600
"""The archive of `make package`: it can be made, and trains from where it was unpacked."""

import pathlib
import shutil
import subprocess
import sys
import tempfile


def main():
    source, build = map(pathlib.Path, sys.argv[1:])
    python = source / "build/venv/bin/python"
    if shutil.which("auditwheel", path=python.parent) is None:
        print("skipped: needs auditwheel (tools/setup --package-tools)")
        sys.exit(77)
    said = subprocess.run([source / "tools/package", build], check=True, capture_output=True, text=True).stdout
    with tempfile.TemporaryDirectory() as folder:
        shutil.unpack_archive(said.split()[0], folder)
        (place,) = pathlib.Path(folder).iterdir()
        subprocess.run([place / "get-torch", python], check=True)
        for program in ("teson", "teson-worker"):
            libraries = subprocess.run(["ldd", place / "bin" / program], check=True, capture_output=True, text=True).stdout
            assert "not found" not in libraries and str(source / "build/release") not in libraries, libraries
        subprocess.run([place / "bin/teson", "train", "configs/tiny.toml", "--set", "train.steps=10"], cwd=place, check=True)


main()
