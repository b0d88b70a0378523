"""Reads the records of JSON, CSV, Parquet and Arrow files in bounded memory."""

from __future__ import annotations

import codecs
import contextlib
import csv
import gzip
import io
import itertools
import json
import re
import zlib
from collections.abc import Callable, Iterator
from typing import IO, Any

from teson.common.problems import InputError, brief, require_version

# Each record comes with the number of its line or row, counted from 1.
Records = Iterator[tuple[int, Any]]

NESTING_MAX = 100
CHUNK_CHARACTERS = 1 << 18
HEADER_LINES_MAX = 30
BATCH_BYTES = 4 << 20
_SURROGATE = re.compile("[\ud800-\udfff]")
_NOT_SPACE = re.compile(r"[^\s\ufeff]")
_TOO_DEEP = f"nested deeper than the limit of {NESTING_MAX} levels; flatten or remove the record"


class RecordError(InputError):
    """An error at a line or row."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(message)
        self.number = number


def check_value(value: object, depth: int = 1) -> None:
    """Refuses deep nesting and broken Unicode, so that later stages can rely on their absence."""
    if isinstance(value, str):
        if not value.isascii() and (broken := _SURROGATE.search(value)):
            before = value[: broken.start()][-20:]
            raise InputError(
                f"expected UTF-8, found a broken character after {before!r}; convert the file from "
                "its own encoding (iconv -f ENCODING -t UTF-8), or remove the record"
            )
    elif isinstance(value, (dict, list, tuple)):
        if depth > NESTING_MAX:
            raise InputError(_TOO_DEEP)
        for part in itertools.chain(value, value.values()) if isinstance(value, dict) else value:
            check_value(part, depth + 1)


@contextlib.contextmanager
def open_text(path: str) -> Iterator[IO[str]]:
    """Decompresses and decodes a file as its first bytes say. Bad bytes become surrogates."""
    with open(path, "rb") as file:
        stream: Any = file
        try:
            if file.peek(4).startswith(b"\x1f\x8b"):
                stream = gzip.GzipFile(fileobj=file)
            elif file.peek(4).startswith(b"\x28\xb5\x2f\xfd"):
                import pyarrow

                stream = io.BufferedReader(pyarrow.CompressedInputStream(file, "zstd"))
            wide = stream.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            yield io.TextIOWrapper(stream, "utf-16" if wide else "utf-8-sig", "surrogateescape")
        except (EOFError, OSError, UnicodeError, zlib.error) as error:
            if getattr(error, "errno", None):
                raise
            raise InputError(f"damaged or cut short ({error}); download it again") from None


class JsonStream:
    """A sequence of JSON values, on lines of their own or not. Arrays are read item by item."""

    def __init__(self, file: IO[str], size_max: int) -> None:
        self._file, self._size_max = file, size_max
        self._text, self._at, self._line = "", 0, 1
        self._decoder = json.JSONDecoder(
            parse_constant=lambda _: None
        )  # pandas writes NaN for null

    def records(self, is_message: Callable[[Any], bool]) -> Records:
        """An array of messages is one record; any other array holds records."""
        while first := self._peek():
            line = self._line
            if first != "[":
                yield line, self._value()[0]
                continue
            messages: list[Any] = []
            total = 0
            for index, (number, item, size) in enumerate(self._items()):
                if len(messages) == index and (messages or is_message(item)):
                    messages.append(item)
                    total += size
                    self._check_size(total)
                else:
                    yield number, item
            if messages:
                yield line, {"messages": messages}

    def _items(self) -> Iterator[tuple[int, Any, int]]:
        self._at += 1
        while self._peek() != "]":
            yield (self._line, *self._value())
            after = self._peek()
            if after == ",":
                self._at += 1
            elif after != "]":
                found = brief(after) if after else "the end of the file"
                raise RecordError(self._line, f"expected ',' or ']', found {found}; fix the JSON")
        self._at += 1

    def _value(self) -> tuple[Any, int]:
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                line = self._line + self._text.count("\n", self._at, error.pos)
                # No token spans lines, so more input can only cure an error on the last line.
                if self._text.find("\n", error.pos) < 0 and self._read_more():
                    continue
                cause = re.sub("( starting)? at$", "", error.msg)
                begins = f", which begins on line {self._line}" if line != self._line else ""
                raise RecordError(
                    line,
                    f"expected valid JSON ({cause}); fix or remove the record{begins}",
                ) from None
            except RecursionError:
                raise RecordError(self._line, _TOO_DEEP) from None
            except ValueError:
                raise RecordError(self._line, "a number is too long; put it in quotes") from None
            size = end - self._at
            self._check_size(size)
            self._move_to(end)
            return value, size

    def _peek(self) -> str:
        """The next character that is no white space; empty at the end."""
        while not (found := _NOT_SPACE.search(self._text, self._at)):
            self._move_to(len(self._text))
            if not self._read_more():
                return ""
        self._move_to(found.start())
        return found.group()

    def _move_to(self, position: int) -> None:
        self._line += self._text.count("\n", self._at, position)
        self._at = position

    def _read_more(self) -> bool:
        held = len(self._text) - self._at
        self._check_size(held)
        more = self._file.read(max(CHUNK_CHARACTERS, min(held, self._size_max - held)))
        self._text, self._at = self._text[self._at :] + more, 0
        return bool(more)

    def _check_size(self, size: int) -> None:
        if size > self._size_max:
            raise _too_long(self._line, self._size_max)


def _too_long(number: int, size_max: int) -> RecordError:
    return RecordError(
        number, f"a record is longer than the {size_max} bytes allowed; split it into several"
    )


def _lines(file: IO[str], size_max: int) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: file.readline(size_max + 1), ""), 1):
        if len(line) > size_max:
            raise _too_long(number, size_max)
        yield line


def _find_header(
    lines: Iterator[str], is_header: Callable[[list[str]], bool]
) -> tuple[int, str, list[str]]:
    """Skips title rows. Returns the header's line number, the delimiter and the column names."""
    first, widest = "", dict.fromkeys(",;\t|", 1)
    for number, line in enumerate(itertools.islice(lines, HEADER_LINES_MAX), 1):
        first = first or line.strip()
        for delimiter in widest:
            with contextlib.suppress(csv.Error):
                cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
                names = [cell.strip() for cell in cells]
                # Below a row that is as wide, a cell "text" is data. Two known names are no chance.
                width = sum(map(bool, names))
                is_alone = any(is_header([name]) for name in names)
                if is_header(names) and not (is_alone and 1 < width <= widest[delimiter]):
                    return number, delimiter + " " * (delimiter + " " in line), names
                widest[delimiter] = max(widest[delimiter], width)
    raise RecordError(
        1,
        "expected a header with a column such as 'text' or 'messages', or 'prompt' and "
        f"'response', found {first[:100]!r}; add one, or name the column (data.text_field)",
    )


def csv_records(file: IO[str], size_max: int, is_header: Callable[[list[str]], bool]) -> Records:
    csv.field_size_limit(size_max)
    lines = _lines(file, size_max)
    header, delimiter, names = _find_header(lines, is_header)
    used = [name for name in names if name]
    if len(set(used)) < len(used):
        raise RecordError(header, f"two columns have the same name in {brief(used)}; rename one")
    columns = names.index(used[-1]) + 1
    reader = csv.reader(
        lines, delimiter=delimiter[0], skipinitialspace=len(delimiter) > 1, strict=True
    )
    remedy = "put cells with delimiters, quotes or line breaks in quotes, and double inner quotes"
    line = header + 1
    try:
        for cells in reader:
            stripped = [cell.strip() for cell in cells]
            if any(stripped) and stripped != names:
                if len(cells) < columns or any(stripped[columns:]):
                    raise RecordError(
                        line, f"expected {columns} cells, found {len(cells)}; {remedy}"
                    )
                yield line, {name: cell for name, cell in zip(names, cells) if name}
            line = header + reader.line_num + 1
    except csv.Error as error:
        raise RecordError(line, f"expected valid CSV ({error}); {remedy}") from None


def _without_nulls(value: Any) -> Any:
    """A column of structs gives each row the fields of all rows, with null for those it lacks."""
    if isinstance(value, dict):
        return {key: _without_nulls(part) for key, part in value.items() if part is not None}
    return [_without_nulls(part) for part in value] if isinstance(value, list) else value


def _parquet_batches(file: IO[bytes]) -> Iterator[Any]:
    import pyarrow.parquet

    # With a buffer, pages are streamed: a row group may be as large as the file.
    table = pyarrow.parquet.ParquetFile(
        file, buffer_size=1 << 20, pre_buffer=False, page_checksum_verification=True
    )
    for index in range(table.num_row_groups):
        group = table.metadata.row_group(index)
        rows = BATCH_BYTES * group.num_rows // max(group.total_byte_size, 1)
        yield from table.iter_batches(min(max(rows, 1), 256), [index], use_threads=False)


def _arrow_batches(file: io.BufferedReader) -> Iterator[Any]:
    import pyarrow.ipc

    if file.peek(6).startswith(b"ARROW1"):
        table = pyarrow.ipc.open_file(file)
        yield from map(table.get_batch, range(table.num_record_batches))
    else:
        yield from pyarrow.ipc.open_stream(file)


def _column_values(column: Any) -> list[Any]:
    import pyarrow

    kind = column.type
    if pyarrow.types.is_temporal(kind):  # nanoseconds would need pandas
        return [None] * len(column)
    values: list[Any] = column.to_pylist()
    if pyarrow.types.is_floating(kind):
        return [None if value != value else value for value in values]
    return _without_nulls(values) if pyarrow.types.is_nested(kind) else values


def _json_decoder(field: Any) -> Callable[[Any], Any] | None:
    """Parses the parts of a value that have the type arrow.json; None if the field has none."""
    kind = field.type
    # Before version 19, pyarrow leaves the name of that extension type in the metadata.
    name = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode(errors="replace")
    if getattr(kind, "extension_name", name) == "arrow.json":
        return lambda text: json.loads(text, parse_constant=lambda _: None)
    decoders = {
        child.name: decode
        for child in map(kind.field, range(kind.num_fields))
        if (decode := _json_decoder(child))
    }

    def decode_parts(value: Any) -> Any:
        if isinstance(value, tuple):  # an entry of a map
            return tuple(decode_parts({c.name: v for c, v in zip(kind, value)}).values())
        if isinstance(value, dict):
            return {k: decoders[k](v) if k in decoders and v else v for k, v in value.items()}
        return [part and decoders[kind.field(0).name](part) for part in value]

    return decode_parts if decoders else None


def table_records(path: str, size_max: int, *, parquet: bool) -> Records:
    """JSON that the table's types mark as such is parsed."""
    require_version("pyarrow", "15")  # It verifies the checksums of Parquet pages from then on.
    import pyarrow

    row = 0
    with open(path, "rb") as file:
        try:
            for batch in _parquet_batches(file) if parquet else _arrow_batches(file):
                for index in range(len(batch) if batch.nbytes > size_max else 0):
                    if batch.slice(index, 1).nbytes > size_max:
                        raise _too_long(row + index + 1, size_max)
                names, whole = batch.schema.names, pyarrow.struct(batch.schema)
                decode = _json_decoder(pyarrow.field("", whole))
                for values in zip(*map(_column_values, batch.columns)):
                    record = dict(zip(names, values))
                    try:
                        record = decode(record) if decode else record
                    except (ValueError, RecursionError) as error:
                        raise RecordError(
                            row + 1, f"expected valid JSON ({error}); fix or remove the record"
                        ) from None
                    row += 1
                    yield row, record
        except (pyarrow.ArrowException, OSError, UnicodeError) as error:
            if isinstance(error, MemoryError) or getattr(error, "errno", None):
                raise
            raise RecordError(
                row + 1, f"damaged, cut short or in an archive ({error}); download or unpack it"
            ) from None
