"""Stores a replicated actor's calls and their outcomes (docs/formats/journal.md)."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from teson.program import hash_function

_MAGIC = b"TESONJR1"
_FIELDS = struct.Struct("<8sQQQQ")  # the magic, kind, call number, payload size and its checksum
_HEADER_BYTES = _FIELDS.size + 8  # The fields' own checksum follows them.
_SUFFIX = ".calls"
_SEGMENTS = 32  # A full journal has at least about this many, which are pruned one by one.
_SEGMENT_BYTES_MAX = 16 << 20
_MARK = struct.Struct("<QQ")  # a segment's first call, and the bytes that are synced in it
# A call is accepted only if this much disk space remains allocated for outcomes.
_RESERVE_BYTES = 1 << 20
# A smaller record counts as this large, so the journal's limit also bounds its index.
RECORD_BYTES_MIN = 8 << 10


class Kind(enum.IntEnum):
    CALL = 1
    OUTCOME = 2


class DamagedJournal(RuntimeError):
    """The journal has lost a call that may have been answered."""


class _Record(NamedTuple):
    kind: int
    number: int
    size: int
    checksum: int
    offset: int  # of the payload


@dataclasses.dataclass
class _Segment:
    """One file, with the calls from `first` on, and the outcomes that arrived meanwhile."""

    path: Path
    first: int
    end: int = 0  # the offset after its last record
    charged_bytes: int = 0
    records: dict[tuple[int, int], _Record] = dataclasses.field(default_factory=dict)

    def add(self, record: _Record) -> None:
        self.records[record.kind, record.number] = record
        self.end = record.offset + record.size
        self.charged_bytes += max(record.size, RECORD_BYTES_MIN)


def checksum(data: bytes) -> int:
    """Returns the XXH3-64 hash, as in checkpoints."""
    return int(hash_function("teson_hash")(data, len(data)))


def checksum_at(address: int, size: int) -> int:
    return int(hash_function("teson_hash")(address, size))


def _header(kind: Kind, number: int, payload: bytes) -> bytes:
    fields = _FIELDS.pack(_MAGIC, kind, number, len(payload), checksum(payload))
    return fields + checksum(fields).to_bytes(8, "little")


def _parse_header(header: bytes, offset: int) -> _Record | None:
    """Returns the record that begins at `offset`, or None if its `header` is not valid."""
    fields, stored = header[: _FIELDS.size], int.from_bytes(header[_FIELDS.size :], "little")
    if len(header) != _HEADER_BYTES or not fields.startswith(_MAGIC) or checksum(fields) != stored:
        return None
    _, kind, number, size, payload_checksum = _FIELDS.unpack(fields)
    return _Record(kind, number, size, payload_checksum, offset + _HEADER_BYTES)


def _payload(path: Path, record: _Record) -> bytes | None:
    """Returns None for a payload that is cut short, or has another checksum."""
    with path.open("rb") as file:
        if record.offset + record.size > os.fstat(file.fileno()).st_size:
            return None
        file.seek(record.offset)
        payload = file.read(record.size)
    return payload if checksum(payload) == record.checksum else None


def _records_in(path: Path) -> Iterator[_Record]:
    """Yields the records up to the first header that is not valid."""
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        offset = 0
        while offset < size:
            record = _parse_header(os.pread(file.fileno(), _HEADER_BYTES, offset), offset)
            if not record:
                return
            yield record
            offset = record.offset + record.size


def _is_damaged_from(path: Path, offset: int, may_be_torn: bool) -> bool:
    """Only zeros may follow the valid records, or else one record that a crash has torn."""
    with path.open("rb") as file:
        file.seek(offset)
        rest = file.read()
    if not may_be_torn:
        return rest.count(0) != len(rest)
    at = rest.find(_MAGIC, 1)
    while at >= 0 and not _parse_header(rest[at : at + _HEADER_BYTES], at):
        at = rest.find(_MAGIC, at + 1)
    return at >= 0


class Journal:
    """An append-only log in a folder. The journal has the calls from `first` to before `end`.

    Each append is synced before the next one begins, so a crash can tear only the last record.
    Only then does the file `synced` learn the new end. So a record before that mark is never torn,
    and if it is invalid or missing, the journal is damaged.

    Only one thread may use a journal at a time."""

    def __init__(self, folder: Path, bytes_max: int) -> None:
        """Raises BlockingIOError if another process has opened the journal, or DamagedJournal."""
        self.folder = folder
        self.bytes_max = bytes_max
        self.end = 0
        self._segments: list[_Segment] = []
        self.torn_bytes = 0  # of the record that a crash has left unfinished
        self._file = -1  # of the last segment
        self._mark = -1
        self._allocated = 0  # the size of that file, which ends with zeros
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._lock = os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            paths = sorted(folder.glob("[0-9]" * 16 + _SUFFIX))
            for path in paths:
                self._load(path, is_last=path == paths[-1])
            self._mark = os.open(folder / "synced", os.O_RDWR | os.O_CREAT, 0o600)
            self._check_mark()
            if self._segments:
                self._open_last()
        except BaseException:
            self.close()
            raise

    @property
    def has_begun(self) -> bool:
        return bool(self._segments)

    @property
    def first(self) -> int:
        return self._segments[0].first

    @property
    def size(self) -> int:
        """The bytes that count towards `bytes_max`."""
        return sum(each.charged_bytes for each in self._segments)

    @property
    def disk_bytes(self) -> int:
        return sum(each.end for each in self._segments)

    def _check_mark(self) -> None:
        """A power failure may have left an older mark, or none. The journal is then longer."""
        data = os.pread(self._mark, _MARK.size + 8, 0)
        if data[_MARK.size :] != checksum(data[: _MARK.size]).to_bytes(8, "little"):
            return
        first, end = _MARK.unpack_from(data)
        last = self._segments[-1] if self._segments else None
        if not last or (last.first, last.end) < (first, end):
            found = last.end if last and last.first == first else 0
            problem = f"{end} bytes were synced, but only {found} are valid"
            raise self._damaged(self.folder / f"{first:016}{_SUFFIX}", problem)

    def _move_mark(self) -> None:
        fields = _MARK.pack(self._segments[-1].first, self._segments[-1].end)
        with contextlib.suppress(OSError):  # The record is durable, and an older mark stays true.
            os.pwrite(self._mark, fields + checksum(fields).to_bytes(8, "little"), 0)

    def _damaged(self, path: Path, problem: str) -> DamagedJournal:
        return DamagedJournal(
            f"the journal '{path}' is damaged: {problem}. Restore that file. To go on from the "
            f"newest checkpoint and lose the later calls, move '{self.folder}' away"
        )

    def _load(self, path: Path, is_last: bool) -> None:
        segment = _Segment(path, int(path.stem))
        if self._segments and segment.first != self.end:
            raise self._damaged(path, f"call {self.end} should come before that file")
        self.end = segment.first
        self._segments.append(segment)
        records = list(_records_in(path))
        if records and _payload(path, records[-1]) is None:
            records.pop()
        for record in records:
            if record.kind == Kind.CALL and record.number != self.end:
                raise self._damaged(path, f"it has call {record.number} instead of {self.end}")
            self.end += record.kind == Kind.CALL
            segment.add(record)
        if _is_damaged_from(path, segment.end, may_be_torn=is_last):
            raise self._damaged(path, f"the record at byte {segment.end} is not valid")
        with path.open("rb") as file:
            file.seek(segment.end)
            self.torn_bytes = len(file.read().rstrip(b"\0"))

    def _open_last(self) -> None:
        """Cuts off whatever follows the last segment's records."""
        segment = self._segments[-1]
        if self._file < 0:
            self._file = os.open(segment.path, os.O_RDWR)
        os.ftruncate(self._file, segment.end)
        self._allocated = segment.end
        with contextlib.suppress(OSError):
            self._allocate(segment.end + _RESERVE_BYTES)

    def _allocate(self, size: int) -> None:
        os.posix_fallocate(self._file, self._allocated, size - self._allocated)
        self._allocated = size

    def _close_last(self) -> None:
        if self._file >= 0:
            with contextlib.suppress(OSError):
                os.ftruncate(self._file, self._segments[-1].end)
            os.close(self._file)
            self._file = -1

    def begin_segment(self, first: int) -> None:
        """Starts a new file. A new journal needs this call to learn its `first` number."""
        path = self.folder / f"{first:016}{_SUFFIX}"
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
        try:
            sync_folder(self.folder)
            sync_folder(self.folder.parent)
        except OSError:
            path.unlink()
            raise
        self._close_last()
        self._segments.append(_Segment(path, first))
        self.end = first
        self._open_last()

    def add_call(self, call: bytes, limit: int | None = None) -> int:
        """Returns the number of the call, once it is durable. After an OSError, it is not there.

        `limit` is the size to which the journal can grow, if that is less than `bytes_max`."""
        last = self._segments[-1]
        segment_bytes = min((limit or self.bytes_max) // _SEGMENTS, _SEGMENT_BYTES_MAX)
        if last.charged_bytes >= segment_bytes and self.end > last.first:
            self.begin_segment(self.end)
        self._append(Kind.CALL, self.end, call, _RESERVE_BYTES)
        self.end += 1
        return self.end - 1

    def add_outcome(self, number: int, outcome: bytes) -> None:
        self._append(Kind.OUTCOME, number, outcome, reserve=0)
        # Only a replay reads the call again, so the next call can reuse its pages of the cache.
        call = self._segments[-1].records.get((Kind.CALL, number))
        if call and call.size >= _RESERVE_BYTES:
            os.posix_fadvise(self._file, call.offset, call.size, os.POSIX_FADV_DONTNEED)

    def _append(self, kind: Kind, number: int, payload: bytes, reserve: int) -> None:
        segment = self._segments[-1]
        header = _header(kind, number, payload)
        end = segment.end + len(header) + len(payload)
        if end + reserve > self._allocated:
            self._allocate(end + 2 * reserve)
        try:
            _write_at(self._file, segment.end, [header, payload])
            os.fdatasync(self._file)
        except OSError as error:
            try:
                self._open_last()
                os.fdatasync(self._file)
            except OSError:
                raise self._damaged(segment.path, f"a write has failed ({error})") from error
            raise
        record = _parse_header(header, segment.end)
        assert record
        segment.add(record)
        self._move_mark()

    def has(self, kind: Kind, number: int) -> bool:
        return any((kind, number) in each.records for each in reversed(self._segments))

    def read(self, kind: Kind, number: int) -> bytes | None:
        """Returns None if there is no such record. Raises DamagedJournal."""
        for segment in reversed(self._segments):
            if record := segment.records.get((kind, number)):
                payload = _payload(segment.path, record)
                if payload is None:
                    problem = f"the checksum of call {number} does not match"
                    raise self._damaged(segment.path, problem)
                return payload
        return None

    def last_outcome(self) -> int:
        """Returns the latest call that has an outcome, or else the call before the `first`."""
        numbers = range(self.end - 1, self.first - 1, -1)
        return next((each for each in numbers if self.has(Kind.OUTCOME, each)), self.first - 1)

    def first_trusted_call(self) -> int:
        """Returns the first call after the job's last rollback for faulty hardware, or else 0."""
        path = self.folder / "rolled_back"  # The job's controller empties this file.
        if not path.exists():
            return 0
        if not path.read_bytes().isdigit():
            path.write_text(str(self.end))
        return int(path.read_bytes())

    def prune(self, covered: int, size: int) -> None:
        """Removes calls before `covered`, oldest first, while the journal is larger than `size`."""
        while len(self._segments) > 1 and self._segments[1].first <= covered and self.size > size:
            self._segments[0].path.unlink(missing_ok=True)
            del self._segments[0]
            sync_folder(self.folder)  # A crash must not leave a gap between segments.

    def close(self) -> None:
        self._close_last()
        if self._mark >= 0:
            os.close(self._mark)
        os.close(self._lock)


def _write_at(file: int, offset: int, pieces: list[bytes]) -> None:
    written = os.pwritev(file, pieces, offset)
    for piece in pieces:
        while written < len(piece):  # One write takes at most 2 GiB.
            written += os.pwrite(file, memoryview(piece)[written:], offset + written)
        offset += len(piece)
        written -= len(piece)


def sync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
