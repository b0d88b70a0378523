"""Splits a table of failures into rows, and finds the columns of the time and the host."""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from teson.common.problems import InputError
from teson.reliability.times import Cell, is_date, is_time, refusal

HOST_NAME = re.compile(r"(failed)?(host|node|machine|server|instance|computer)(name|id|list)?")
TIME_NAME = re.compile(
    r"(start|failure|event)?(time|date)(stamp|time|start|ofday)?"
    r"|day|when|seconds|start(ed)?|failedat|downsince|datum|uhrzeit|fecha|hora|heure"
)
END_NAME = re.compile(
    r"(time)?end(ed|time|date)?|until|(repaired|resolved|closed|fixed)(at)?|duration|downtime"
)
# sacctmgr underlines each column, and `sinfo -R` aligns the cells with the columns' names.
RULER = re.compile(r"^ *-+( +-+)+ *$|^REASON +USER +TIMESTAMP +NODELIST *$", re.MULTILINE)
# Between spaces, a date stays in one cell with its time of day and its time zone.
WORD = re.compile(r"[\d/.-]+ \d+:[^\s]+(?: [AP]M\b)?(?: [+-][\d:]+| UTC| [A-Z]{2,3}T\b)?|\S+")
TIME_OF_DAY = re.compile(r"\d\d?:\d\d")
SAMPLED_ROWS = 200


@dataclass
class Row:
    line: int
    cells: list[str]

    def __getitem__(self, column: int | None) -> str:
        """The cell of a column that the row or the table lacks is empty."""
        return self.cells[column] if column is not None and column < len(self.cells) else ""

    def names(self) -> list[str]:
        """Returns the cells as names of columns: "Node Name (short)" becomes "nodename"."""
        return [re.sub(r"\(.*|[^a-z0-9]", "", cell.lower()) for cell in self.cells]

    def columns_named(self, name: re.Pattern[str]) -> list[int]:
        return [column for column, each in enumerate(self.names()) if name.fullmatch(each)]

    def is_header(self) -> bool:
        return bool(self.columns_named(HOST_NAME) and self.columns_named(TIME_NAME))

    def is_record(self) -> bool:
        return len(self.cells) > 1 and any(map(is_time, self.cells))


class Table:
    """The records of a file, without titles, comments, empty rows and repeated headers."""

    def __init__(self, data: bytes) -> None:
        rows = split(decode(data))
        heading = count_heading_rows(rows)
        has_header = heading > 0 and len(rows[heading - 1].cells) > 1
        self.header = rows[heading - 1] if has_header else Row(0, [])
        self.rows = [row for row in rows[heading:] if row.cells != self.header.cells]
        first = self.rows[0] if self.rows else Row(0, [])
        self.time = self._find_time(first)
        self.time_of_day = self._find_time_of_day(first)
        self.host = self._find_host(first)

    def column(self, name: str) -> int | None:
        names = self.header.names()
        return names.index(name) if name in names else None

    def time_of(self, row: Row) -> Cell:
        """Raises InputError unless the row has a time and a host."""
        time = f"{row[self.time]} {row[self.time_of_day]}".strip()
        if not row[self.host] or not is_time(time):
            raise refusal(
                row.line,
                'expected a time and a host, such as "2026-12-17 10:30,node7", found {}',
                f"{time},{row[self.host]}",
            )
        # An unquoted separator in a cell shifts the host, unless only the time precedes the host.
        if len(row.cells) > len(self.header.cells) > 0 and self.host > self.time + 1:
            raise InputError(
                f"line {row.line}: expected {len(self.header.cells)} columns as in the header, "
                f"found {len(row.cells)}: put cells that contain the separator in quotes"
            )
        return Cell(row.line, time)

    def _find_time(self, first: Row) -> int:
        if named := self.header.columns_named(TIME_NAME):
            return next((column for column in named if is_time(first[column])), named[0])
        others = self.header.columns_named(END_NAME) + self.header.columns_named(HOST_NAME)
        columns = [column for column in range(len(first.cells)) if column not in others]
        dates = [column for column in columns if is_date(first[column])]
        numbers = [column for column in columns if is_time(first[column])]
        if not dates and len(numbers) > 1 and self.header.cells:  # One may count the rows.
            raise ambiguity(first, "time")
        return choose(dates or numbers, 0, first, "time")

    def _find_time_of_day(self, first: Row) -> int | None:
        if ":" in first[self.time]:
            return None
        columns = self.header.columns_named(TIME_NAME) or [self.time + 1]
        return next((column for column in columns if TIME_OF_DAY.match(first[column])), None)

    def _find_host(self, first: Row) -> int:
        if named := self.header.columns_named(HOST_NAME):
            return named[0]
        columns = [
            column
            for column, cell in enumerate(first.cells)
            if cell and column not in (self.time, self.time_of_day) and not is_date(cell)
        ]
        return choose(columns, 2 if self.time_of_day == 1 else 1, first, "host")


def choose(columns: list[int], usual: int, first: Row, what: str) -> int:
    """Picks a column that has no name. `usual` is its place in the plain layout, "time,host"."""
    if not columns or columns[0] == usual:
        return usual
    if len(columns) > 1:
        raise ambiguity(first, what)
    return columns[0]


def ambiguity(first: Row, what: str) -> InputError:
    message = f'cannot tell which column of {{}} holds the {what}: name it "{what}" in a header row'
    return refusal(first.line, message, ",".join(first.cells))


def decode(data: bytes) -> str:
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise InputError("expected a text table, found a workbook: save it as CSV")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    # A code page's letters need only stay distinct, since the names of hosts are never shown.
    text = data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="backslashreplace")
    if text.lstrip("[ \t\r\n").startswith("{"):
        raise InputError("expected a text table, found JSON: convert it to CSV")
    return re.sub(r"\r\n?", "\n", re.sub("[\u00a0\u202f]", " ", text))


def split(text: str) -> list[Row]:
    """Splits the text at the separator that gives the most records."""
    lines = ["\n" if line.startswith(("# ", "```")) else f"{line}\n" for line in text.split("\n")]
    if ruler := RULER.search(text):
        starts = [word.start() for word in re.finditer(r"\S+", ruler[0])]
        spans = [slice(*each) for each in zip(starts, [*starts[1:], None])]
        return tidy(
            (number, [line[each] for each in spans]) for number, line in enumerate(lines, 1)
        )
    sample = lines[:SAMPLED_ROWS]
    scores = {each: score(tidy(read_csv(sample, each, is_strict=False))) for each in "\t;|,"}
    separator = max(scores, key=scores.__getitem__)  # Commas also occur in numbers, so lose a tie.
    words = tidy(enumerate(map(WORD.findall, lines), 1))
    if score(words[:SAMPLED_ROWS]) > 2 * scores[separator]:  # Spaces occur in any table.
        return words
    return tidy(read_csv(lines, separator, is_strict=True))


def read_csv(lines: list[str], separator: str, is_strict: bool) -> Iterator[tuple[int, list[str]]]:
    """Yields each row with its first line. Unless `is_strict`, a stray quote swallows rows."""
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=is_strict)
    line = 1
    try:
        for cells in reader:
            yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise InputError(f"line {line}: check the quotes of this row: {error}") from None


def tidy(numbered: Iterable[tuple[int, list[str]]]) -> list[Row]:
    """Trims the cells, and drops empty rows and rules."""
    rows = []
    for line, cells in numbered:
        trimmed = [cell.strip() for cell in cells]
        while trimmed and not trimmed[-1]:
            trimmed.pop()
        if "".join(trimmed).strip("-=+|: "):
            rows.append(Row(line, trimmed))
    return rows


def score(rows: list[Row]) -> int:
    """A date counts twice, since a mere number may be a part of another cell."""
    records = [row for row in rows if row.is_record() or row.is_header()]
    return sum(2 if any(map(is_date, row.cells)) else 1 for row in records)


def count_heading_rows(rows: list[Row]) -> int:
    """Returns how many rows of titles and names precede the records."""
    # A title such as "Exported,2026-12-17" looks like a record, so a header has priority.
    for index, row in enumerate(rows):
        if row.is_header():
            return index + 1
        if row.is_record() and is_time(row[0]):
            break
    for index, row in enumerate(rows):
        is_damaged_record = index > 0 and len(row.cells) > 1 and row[0][:1].isdigit()
        if row.is_record() or is_damaged_record:
            return index
    return min(1, len(rows))
