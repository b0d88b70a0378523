"""The reader of `teson simulate --like`: layouts, spellings of times, SLURM's events, refusals."""

import csv
import io
import random
from datetime import datetime, timedelta

import pytest

pytest.importorskip("dateutil")

from teson.common.problems import InputError  # noqa: E402
from teson.reliability.failures import read_failures  # noqa: E402

pytestmark = pytest.mark.one_process


def read(text: str, time_format: str = "", encoding: str = "utf-8") -> str:
    """Returns "hour:host" for each counted failure, or the error."""
    try:
        history = read_failures(text.encode(encoding), 8, time_format)
    except InputError as error:
        return str(error)
    return " ".join(f"{hour:g}:{host}" for hour, host in history["failures"])


def test_rows_are_read_in_any_order():
    text = (
        "time,host,reason\n2026-12-02 12:00,node7,xid 79\n2026-12-01T00:00:00.250Z,node1\n\n"
        '"2026-12-03 00:00:00","node7"\r\n'
    )
    assert read(text) == "36:0 48:0"
    assert read_failures(text.encode(), 8)["hours"] == 48


@pytest.mark.parametrize(
    "layout",
    [
        "{0},a\n{1},b",
        "a\t{0}\rb\t{1}\r",
        "time host\n{0} a\n{1}  b disk full\n",
        "wann,wo,warum\n{0},a,x;79\n{1},b,x;79\n",
        "# a comment, of 2026-01-01\n{0},a\n{1},b\n",
        "\ufeffsep=;\r\nReason;Node Name;Time (UTC);\r\nx, y;a;{0};\r\n;;;\r\nx, y;b;{1};\r\n",
        "Failures 2026\nExported,2026-12-24 09:00\n\nid,host,time\n1,a,{0}\n2,b,{1}\n",
        'reason,host,time\n"two\nlines, ""quoted""",a,{0}\nreason,host,time\nx,b,{1}\n',
        "end,host,start\n{1},a,{0}\n{1},b,{1}\n",
        "| host | time |\n|---|---|\n| a | {0} |\n| b | {1} |\n",
        "Time,Host,Date\n06:00,a,2026-11-30\n18:00,b,2026-12-01\n",
        "2026-11-30,06:00,a,x\n2026-12-01,18:00,b,x\n",
    ],
)
def test_any_layout_is_read(layout):
    assert read(layout.format("2026-11-30 06:00", "2026-12-01 18:00")) == "36:1"


def test_utf16_and_code_pages_are_read():
    for encoding in ("utf-16-le", "utf-16-be"):
        assert read("\ufeff0\ta\r\n7200\tb\r\n", encoding=encoding) == "2:1"
    assert read("0,kä\n7200,kö\n", encoding="cp1252") == "2:1"


@pytest.mark.parametrize(
    "time",
    [
        "2026/12/17 18:00",
        "17/12/2026 18:00",
        "12/17/2026 6:00:00 PM",
        "12/17/26-18:00:00",
        "17.12.26 18:00",
        "17-Dec-26 18:00",
        "December 17th, 2026 at 6:00\u202fpm",
        "Thu Dec 17 18:00:00 UTC 2026",
        "Thu, 17 Dec 2026 13:00:00 -0500",
        "Thu Dec 17 2026 19:00:00 GMT+0100",
        "2026-12-17T23:30:00.250+05:30",
        "2026-12-17 19:00:00 +0100 CET",
        "2026-12-17 10:00 PST",
        "46373.75",
        "46373,75",
        "1797530400",
        "1797530400000",
    ],
)
def test_any_spelling_of_17_december_2026_at_18_utc_is_read(time):
    assert read(f"2026-12-17T00:00Z;a\n{time};b\n") == "18:1"


def test_noon_midnight_and_compact_dates():
    assert read("12/17/2026 12:00 AM,a\n12/17/2026 12:30 PM,b") == "12.5:1"
    assert read("202611300600,a\n202612011800,b") == "36:1"


def test_serial_dates_are_told_from_seconds():
    assert read("46000.25,a\n46001.75,b") == "36:1"
    assert read("46000,25;a\n46001,75;b") == "36:1"
    assert read("0,1\n43200,2\n46800,1") == "12:1 13:0"
    assert read("seconds,host\n43200,a\n46800,b") == "1:1"
    assert read("43200,a\n46800,b", "seconds") == "1:1"
    assert read("1,a\n2.5,b", "serial") == "36:1"


def test_the_order_of_dates_comes_from_the_column_or_the_option():
    text = "01/02/2026 10:00,a\n01/03/2026 10:00,b\n"
    assert '"01/02/2026 10:00" is ambiguous: pass --time-format' in read(text)
    assert read(text, "mdy") == "24:1"
    assert read(text, "dmy") == "672:1"
    assert read(text + "01/13/2026 10:00,a") == "24:1 264:0"


def test_dates_without_a_time_of_day_are_marked():
    assert not read_failures(b"2026-12-01,a\n2026-12-11,b\n", 10)["has_time_of_day"]
    assert read_failures(b"2026-12-01 00:00,a\n2026-12-11 00:00,b\n", 10)["has_time_of_day"]


@pytest.mark.parametrize("layout", ["{}|{}|{}|{}|{}\n", "{:>19} {:>19} {:>19} {:>19} {:<30} \n"])
def test_each_outage_of_slurm_counts_once(layout):
    events = [
        ["NodeName", "TimeStart", "TimeEnd", "State", "Reason"],
        ["-" * 19] * 5,
        ["", "2026-01-01T00:00:00", "Unknown", "", "Cluster Registered TRES"],
        ["a", "2026-12-01T00:00:00", "2026-12-01T01:00:00", "DRAIN", "xid, 79"],
        ["a", "2026-12-01T01:00:00", "2026-12-01T05:00:00", "DOWN*", "Not responding"],
        ["b", "2026-12-01T06:00:00", "2026-12-01T07:00:00", "MAINT", "firmware"],
        ["b", "2026-12-01T08:00:00", "2026-12-01T09:00:00", "IDLE~", "Powered down"],
        ["b", "2026-12-01T10:00:00", "2026-12-01T10:00:00", "DOWN", "fan"],
        ["a", "2026-12-02T00:00:00", "Unknown", "DOWN*", "Not responding"],
    ]
    text = "".join(layout.format(*row) for row in events)
    assert read(text) == "10:1 24:0"
    assert "3 without a node failure, 1 continuing" in read_failures(text.encode(), 8)["notes"][0]


def test_each_host_of_a_list_fails():
    text = (
        "REASON               USER      TIMESTAMP           NODELIST\n"
        "Not responding       slurm     2026-12-01T00:00:00 gpu09\n"
        "Kill task failed     root      2026-12-01T02:00:00 gpu[09-10,12],cpu1\n"
    )
    assert read(text) == "2:0 2:1 2:2 2:3"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0,a\nyesterday,a", "line 2: expected a time and a host"),
        ("0,a\n7200", "line 2: expected a time and a host"),
        ('0,a,"x\ny"\n#N/A,a', "line 3: expected a time and a host"),
        ('0,a,"stray\n7200,b,"quote\n', "line 1: check the quotes"),
        ("time,host\n2026-02-30 10:00,a\n2026-03-05 10:00,a", 'found "2026-02-30 10:00,a"'),
        ("0,a\n2026-12-17,a", "line 1: expected a date as in the other rows"),
        ("13/01/2026,a\n01/14/2026,a", "does not match the rows above"),
        ("40000,a\n70000,a", 'line 1: "40000" could be seconds or'),
        ("46000,a\n46001,a\n46002,a\n0,a", 'line 4: "0" could be seconds or'),
        ("2026-12-01 10:00Z,a\n2026-12-01 10:00 IST,a", "line 2: the rows are in different time"),
        ("a,2026-12-01,2026-12-02", 'name it "time"'),
        ("id,host,noticed\n1,a,46000.25\n2,b,46001.75", 'name it "time"'),
        ("a,fan,2026-12-01", 'name it "host"'),
        ("time,reason,host\n0,fan, again,a", "line 2: expected 3 columns"),
        ("NodeName|TimeStart\ngpu-nod+|2026-12-01T00:00:00", '"gpu-nod+" is truncated'),
        ("JobID|Start|NodeList\n7|2026-12-01T00:00:00|n[1-4]", "found jobs"),
        ("0,n[1-200000000]", "at most 8 (--hosts)"),
        ("0,n[1-8]\n1,b", "9 hosts failed, but the cluster has 8"),
        ("PK\x03\x04", "save it as CSV"),
        ('[{"time": 0}]', "found JSON"),
    ],
)
def test_a_refusal_names_the_line_and_the_cause(text, message):
    assert message in read(text)


@pytest.mark.parametrize("seed", range(4))
def test_random_tables_are_read_right_and_damaged_ones_are_read_or_refused(seed):
    rng = random.Random(seed)
    spellings = ["%Y-%m-%d %H:%M", "%d.%m.%Y %H:%M:%S", "%b %d, %Y %I:%M %p", "%Y-%m-%dT%H:%MZ"]
    for _ in range(25):
        hours = [0, *sorted(rng.sample(range(1, 9000), 4))]
        spelling = rng.choice(spellings)
        file = io.StringIO()
        columns = rng.sample(["time", "host", "reason"], 3)
        writer = csv.DictWriter(file, columns, delimiter=rng.choice(",;\t|"))
        writer.writeheader()
        for host, hour in enumerate(hours):
            time = (datetime(2026, 1, 1) + timedelta(hours=hour)).strftime(spelling)
            writer.writerow({"time": time, "host": f"n{host}", "reason": 'a "b", c; 7|8'})
        data = bytearray(file.getvalue().encode())
        assert read_failures(bytes(data), 8)["failures"] == list(zip(hours, range(5)))[1:]

        for _ in range(4):
            place = rng.randrange(len(data))
            data[place : place + rng.randrange(3)] = rng.choice(
                [rng.randbytes(2), b"[", b"9" * 30, b'"', b"-", b":", b"\n", b"+99", b"{}"]
            )
            try:
                history = read_failures(bytes(data), 8)
            except InputError:
                continue
            assert all(0 <= hour <= history["hours"] for hour, _ in history["failures"])
