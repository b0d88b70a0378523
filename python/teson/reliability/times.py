"""Reads a column of times. The column as a whole decides the order of day and month, and the unit
of numbers. Where the column cannot, the user has to."""

from __future__ import annotations

import functools
import json
import re
from datetime import datetime, timedelta, timezone
from typing import NamedTuple

from dateutil import parser

from teson.common.problems import InputError

ORDERS = ("dmy", "mdy", "ymd")
NUMBER = re.compile(r"\d{1,19}([.,]\d*)?([eE]\+?\d)?", re.ASCII)
NUMERIC_DAY = re.compile(r"(?<![\d:./-])(\d\d?)[/.-] ?(\d\d?)[/.-] ?(\d{4}|\d\d?)(?!\d)")
COMPACT_DATE = re.compile(r"20(\d\d){3}((\d\d){2,3})?")
# These are the names of RFC 5322, and Central Europe's, with their hours east of UTC.
ZONES = dict(EST=-5, EDT=-4, CST=-6, CDT=-5, MST=-7, MDT=-6, PST=-8, PDT=-7, CET=1, CEST=2)

SERIAL_1970 = 25569
SERIAL_DATES = range(36526, 73051)  # the years 2000 to 2099
# Ten years as serial dates are one hour as seconds, which is too short for a failure history.
SERIAL_SPAN_MAX = 3653
UNIX_TIME_MIN = 1e8  # the year 1973
UNIX_TIME_MAX = 1e11  # the year 5138


class Cell(NamedTuple):
    line: int
    text: str


class Time(NamedTuple):
    seconds: float  # since 1970
    has_time_of_day: bool
    zone: str  # "UTC" if the offset is known, or else the zone's name, which may be empty
    offset: float = 0  # seconds east of UTC

    def on_local_clock(self) -> Time:
        return self._replace(seconds=self.seconds + self.offset)


def refusal(line: int, message: str, found: str) -> InputError:
    """Returns an error whose `message` quotes `found` in the place of its braces."""
    return InputError(f"line {line}: {message.format(json.dumps(found[:60]))}")


def parse_number(text: str) -> float | None:
    return float(text.replace(",", ".")) if NUMBER.fullmatch(text) else None


@functools.cache
def parse_date(text: str, order: str) -> Time | None:
    """`order` applies to numeric dates that do not begin with a year of four digits."""

    # dateutil takes an order only as a hint, and would silently use another for some rows.
    def reorder(day: re.Match[str]) -> str:
        parts = dict(zip(order, day.groups()))
        century = "20" if len(parts["y"]) == 2 else ""
        return "{}{y}-{m}-{d}".format(century, **parts) if len(parts["y"]) > 1 else "no date"

    def zone_of(name: str | None, offset: int | None) -> timezone:
        if offset is None and name not in ZONES:
            return timezone(timedelta(0), name or "")
        return timezone(timedelta(seconds=offset or 3600 * ZONES.get(name or "", 0)), "UTC")

    text = NUMERIC_DAY.sub(reorder, text, count=1)
    # Only the offset counts. dateutil would invert that of "GMT+0100", as POSIX does.
    text = re.sub(r"(UTC|GMT)(?=[+-])|(?<=[+-]\d{4}) [A-Z]{3,4}$", "", text)
    try:
        # Whatever the text lacks is taken from the default, and so differs between the two.
        one, other = (
            parser.parse(text, default=default, tzinfos=zone_of)
            for default in (datetime(2000, 1, 1, 0), datetime(2004, 3, 2, 1))
        )
    except (ValueError, ArithmeticError):
        return None
    if one.date() != other.date():
        return None
    return Time(
        seconds=one.replace(microsecond=0).timestamp(),
        has_time_of_day=one == other,
        zone=one.tzname() or "",
        offset=(one.utcoffset() or timedelta(0)).total_seconds(),
    )


def is_date(text: str) -> bool:
    return parse_number(text) is None and any(parse_date(text, order) for order in ORDERS)


def is_time(text: str) -> bool:
    return parse_number(text) is not None or is_date(text)


def read_times(cells: list[Cell], form: str, notes: list[str]) -> list[Time]:
    """Reads cells for which `is_time` holds. `form` is the value of --time-format, or empty."""
    has_unit = form in ("serial", "seconds")
    numbers = {cell: value for cell in cells if (value := parse_number(cell.text)) is not None}
    # 202612171030 is a date only if the whole column looks like that.
    if not has_unit and all(
        COMPACT_DATE.fullmatch(text) and parse_date(text, "ymd") for _, text in cells
    ):
        numbers = {}
    dates = [cell for cell in cells if cell not in numbers]
    order = find_order(dates, form)
    unit = form if has_unit else find_unit(numbers, among_dates=bool(dates))
    if not has_unit and numbers and min(numbers.values()) < UNIX_TIME_MIN:
        meaning = "serial dates, in days" if unit == "serial" else "seconds"
        notes.append(
            f'times such as "{min(numbers).text}" are read as {meaning} (see --time-format)'
        )

    times = {cell: from_number(value, unit) for cell, value in numbers.items()}
    times.update((cell, time) for cell in dates if (time := parse_date(cell.text, order)))
    has_several_zones = len({(time.zone, time.offset) for time in times.values() if time.zone}) > 1
    for cell, time in times.items():
        if has_several_zones and time.zone != "UTC":
            raise refusal(
                cell.line,
                "the rows are in different time zones, and that of {} is unknown: give an offset "
                "such as +01:00",
                cell.text,
            )
    # If only some rows name their zone, the others are taken to be in that zone too.
    if not has_several_zones:
        return [times[cell].on_local_clock() for cell in cells]
    return [times[cell] for cell in cells]


def find_order(dates: list[Cell], form: str) -> str:
    orders = [form] if form in ORDERS else list(ORDERS)
    for line, text in dates:
        orders = [order for order in orders if parse_date(text, order)]
        if not orders:
            other = "--time-format" if form in ORDERS else "the rows above"
            raise refusal(
                line, f"the order of day, month and year in {{}} does not match {other}", text
            )
    for line, text in dates:
        is_conventional = "." in text[:3] and orders[0] == "dmy"  # 01.02.2026 has the day first.
        if not is_conventional and len({parse_date(text, order) for order in orders}) > 1:
            raise refusal(
                line,
                "the order of day, month and year in {} is ambiguous: pass --time-format dmy, mdy "
                "or ymd",
                text,
            )
    return orders[0]


def find_unit(numbers: dict[Cell, float], among_dates: bool) -> str:
    serials = [value for value in numbers.values() if int(value) in SERIAL_DATES]
    outliers = [cell for cell, value in numbers.items() if int(value) not in SERIAL_DATES]
    are_close = bool(serials) and max(serials) - min(serials) <= SERIAL_SPAN_MAX
    if are_close and not outliers:
        return "serial"
    are_mostly_serial = are_close and len(serials) > max(2, len(outliers))
    if are_mostly_serial or (serials and not outliers):
        line, text = min(outliers or numbers)
        raise refusal(
            line,
            "{} could be seconds or a spreadsheet's serial date: correct it, or pass "
            "--time-format seconds or serial",
            text,
        )
    for (line, text), value in numbers.items():
        if among_dates and value < UNIX_TIME_MIN:
            raise refusal(line, "expected a date as in the other rows, found {}", text)
    return "seconds"


def from_number(value: float, unit: str) -> Time:
    if unit == "serial":
        return Time(round((value - SERIAL_1970) * 86400), not value.is_integer(), zone="")
    while value > UNIX_TIME_MAX:  # milliseconds, microseconds or nanoseconds
        value /= 1000
    return Time(value, has_time_of_day=True, zone="UTC")
