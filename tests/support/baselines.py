"""Undisturbed runs with which several tests compare theirs are trained once in a test session."""

import contextlib
import fcntl
import functools
import hashlib
import os
import pathlib


@contextlib.contextmanager
def locked(path):
    """Tests run in processes of their own, side by side."""
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def baseline(train):
    """`train(case, *settings)` returns a hash, which must depend on the settings alone."""

    @functools.wraps(train)
    def remembered(case, *settings):
        key = repr((os.environ["TESON"], train.__module__, train.__name__, settings)).encode()
        path = pathlib.Path(os.environ["TESON_TEST_SESSION"], hashlib.sha256(key).hexdigest())
        with locked(path):
            if not path.exists():
                path.write_text(train(case, *settings))
            return path.read_text()

    return remembered
