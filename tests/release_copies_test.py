"""Every example of every release is in the tree unchanged, exactly once."""

import hashlib
import sys
from pathlib import Path

ROOT = Path(sys.argv[1] if len(sys.argv) > 1 else ".").resolve()


def has_digest(path, digest):
    return path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() == digest


def faults():
    releases = sorted(ROOT.glob("tests/releases/*/examples"))
    if not releases:
        yield "tests/releases has no examples"
    for release in releases:
        for line in (release / "SHA256SUMS").read_text().splitlines():
            digest, name = line.split()
            places = [folder / name for folder in (ROOT / "examples", *releases)]
            copies = [str(path) for path in places if has_digest(path, digest)]
            if not copies:
                original = f"{release.parent.name}:examples/{name}"
                yield f"{name} has changed; keep it with: git show {original} > {release / name}"
            elif len(copies) > 1:
                yield f"{' and '.join(copies)} are identical; keep only the first"


if __name__ == "__main__":
    sys.exit("\n".join(faults()) or 0)
