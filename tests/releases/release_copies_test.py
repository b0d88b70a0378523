"""Every example of every release is in the tree unchanged, exactly once."""

import hashlib

from harness import SOURCE


def has_digest(path, digest):
    return path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() == digest


def faults():
    releases = sorted(SOURCE.glob("tests/releases/*/examples"))
    if not releases:
        yield "tests/releases has no examples"
    for release in releases:
        for line in (release / "SHA256SUMS").read_text().splitlines():
            digest, name = line.split()
            places = [folder / name for folder in (SOURCE / "examples", *releases)]
            copies = [str(path) for path in places if has_digest(path, digest)]
            if not copies:
                original = f"{release.parent.name}:examples/{name}"
                yield f"{name} has changed; keep it with: git show {original} > {release / name}"
            elif len(copies) > 1:
                yield f"{' and '.join(copies)} are identical; keep only the first"


def test_each_example_is_kept_once():
    assert list(faults()) == []
