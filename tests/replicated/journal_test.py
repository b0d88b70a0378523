"""The journal keeps every synced record, and never returns a damaged one."""

import contextlib
import errno
import os
import random
import resource
import shutil
import signal
import struct

import pytest
from sweeps import SEED

from teson.replicated.journal import DamagedJournal, Journal, Kind, checksum

pytestmark = pytest.mark.one_process

LIMIT = 1 << 20  # A segment then has four small records.


def filled(folder, calls):
    journal = Journal(folder, LIMIT)
    journal.begin_segment(1)
    for call in calls:
        journal.add_outcome(journal.add_call(call), b"outcome of " + call[:8])
    return journal


def calls_in(journal):
    return [journal.read(Kind.CALL, number) for number in range(journal.first, journal.end)]


def segments(folder):
    return sorted(folder.glob("*.calls"))


def test_the_format_is_as_documented(tmp_path):
    assert checksum(b"") == 0x2D06800538D394C2  # XXH3-64's published value
    filled(tmp_path, [b"call"]).close()
    data = (tmp_path / "0000000000000001.calls").read_bytes()
    assert struct.unpack("<8sQQQQ", data[:40]) == (b"TESONJR1", 1, 1, 4, checksum(b"call"))
    assert data[40:52] == struct.pack("<Q", checksum(data[:40])) + b"call"
    assert data[100:] == b"outcome of call"
    assert (tmp_path / "0000000000000001.calls").stat().st_mode & 0o777 == 0o600


def test_a_reopened_journal_has_all_calls_and_goes_on(tmp_path):
    calls = [random.Random(n).randbytes(n * 1000) + b"x" for n in range(20)]
    filled(tmp_path, calls).close()
    journal = Journal(tmp_path, LIMIT)
    assert len(segments(tmp_path)) > 3 and calls_in(journal) == calls
    assert journal.read(Kind.OUTCOME, 1) == b"outcome of x"
    assert journal.add_call(b"next") == 21 and not journal.has(Kind.OUTCOME, 21)
    with pytest.raises(BlockingIOError):
        Journal(tmp_path, LIMIT)


def test_a_crash_within_the_last_write_loses_only_that_record(tmp_path):
    journal = filled(tmp_path / "whole", [b"first"])
    before = os.path.getsize(shutil.copy(segments(tmp_path / "whole")[0], tmp_path / "copy"))
    journal.add_call(b"second call")
    journal.close()
    data = segments(tmp_path / "whole")[0].read_bytes()
    assert before > len(data)  # While the journal is open, space is reserved.
    for cut in range(len(data) - 48 - len(b"second call"), len(data)):
        for zeros in (0, 1000):
            folder = tmp_path / f"{cut}-{zeros}"
            folder.mkdir()
            (folder / "0000000000000001.calls").write_bytes(data[:cut] + bytes(zeros))
            with contextlib.closing(Journal(folder, LIMIT)) as torn:
                assert calls_in(torn) == [b"first"] and torn.add_call(b"again") == 2
            with contextlib.closing(Journal(folder, LIMIT)) as reopened:
                assert calls_in(reopened) == [b"first", b"again"]


def test_damage_to_an_answered_call_is_always_reported(tmp_path):
    """This is the fuzz test of the journal's parser."""
    dice = random.Random(SEED)
    calls = [dice.randbytes(dice.randrange(1, 60)) for _ in range(7)]
    filled(tmp_path / "whole", calls).close()
    reported = 0
    for trial in range(200):
        folder = shutil.copytree(tmp_path / "whole", tmp_path / str(trial))
        path = dice.choice(segments(folder))
        data = bytearray(path.read_bytes())
        at = dice.randrange(len(data))
        if trial % 10 == 0 and path != segments(folder)[-1]:
            del data[at:]
        else:
            data[at] ^= dice.randrange(1, 256)
        path.write_bytes(data)
        try:
            with contextlib.closing(Journal(folder, LIMIT)) as journal:
                assert calls_in(journal) == calls, f"seed {SEED}, trial {trial}"
        except DamagedJournal as error:
            assert str(folder) in str(error)
            reported += 1
    assert reported > 100


@pytest.mark.parametrize("damage", ["cut", "flip", "remove"])
def test_damage_to_the_end_is_not_taken_for_a_torn_record(tmp_path, damage):
    filled(tmp_path, [b"call"] * 6).close()
    last = segments(tmp_path)[-1]
    data = last.read_bytes()
    last.write_bytes(data[: len(data) // 2] if damage == "cut" else data[:-1] + b"?")
    if damage == "remove":
        last.unlink()
    with pytest.raises(DamagedJournal, match=f"{len(data)} bytes were synced"):
        Journal(tmp_path, LIMIT)


def test_a_missing_segment_is_reported(tmp_path):
    filled(tmp_path, [b"call"] * 8).close()
    segments(tmp_path)[1].unlink()
    with pytest.raises(DamagedJournal, match="call 3 should come before"):
        Journal(tmp_path, LIMIT)


def test_pruning_keeps_the_calls_that_no_checkpoint_covers(tmp_path):
    journal = filled(tmp_path, [bytes([n]) for n in range(1, 11)])
    journal.prune(covered=6, size=journal.size)
    assert journal.first == 1
    journal.prune(covered=6, size=0)
    journal.close()
    assert calls_in(Journal(tmp_path, LIMIT)) == [bytes([n]) for n in range(5, 11)]


@contextlib.contextmanager
def files_of_at_most(size):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


def test_a_call_without_room_is_refused_and_an_outcome_still_fits(tmp_path):
    journal = Journal(tmp_path, 1 << 30)
    journal.begin_segment(1)
    journal.add_call(b"first")
    with files_of_at_most(segments(tmp_path)[0].stat().st_size):
        with pytest.raises(OSError, match="too large"):
            journal.add_call(bytes(2 << 20))
        journal.add_outcome(1, bytes(100_000))
    assert journal.add_call(b"second") == 2
    journal.close()
    assert calls_in(Journal(tmp_path, 1 << 30)) == [b"first", b"second"]


def test_a_call_whose_sync_fails_never_comes_back(tmp_path, monkeypatch):
    journal = filled(tmp_path, [b"first"])
    errors = [OSError(errno.ENOSPC, "No space left on device")]
    sync = os.fdatasync

    def failing_once(file):
        if errors:
            raise errors.pop()
        sync(file)

    monkeypatch.setattr(os, "fdatasync", failing_once)
    with pytest.raises(OSError, match="No space"):
        journal.add_call(b"refused")
    copy = shutil.copytree(tmp_path, tmp_path.with_name("as-after-a-crash"))
    assert calls_in(Journal(copy, LIMIT)) == [b"first"]
