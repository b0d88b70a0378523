# ctest: parallel
"""teson simulate: the published figures, failures of one's own, and what is no failure."""

import re
import subprocess

from harness import HANG_SECONDS, TESON, main


def simulate(*arguments, status=0):
    done = subprocess.run([TESON, "simulate", *map(str, arguments)], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == status, (arguments, done)
    return done.stdout + done.stderr


def the_published_figures_are_there_to_the_digit(case):
    page = case.folder / "costs.html"
    text = simulate("--preset", "hyperpod", "-o", page)
    for figure in ("4.88 h", "324.98", "220.81", "32.05 %, 25.6 M$"):
        assert figure in text, (figure, text)
    assert '"sizes":[16,32,64,128,256,512,1024]' in page.read_text()


def a_list_of_failures_says_how_often_hosts_fail(case):
    # One of 10 hosts each 10 hours, for 1,000 hours: 1 % in an hour.
    failures = case.folder / "failures.csv"
    failures.write_text("time,host\n" + "".join(f"{36000 * i},node{i % 7}\n" for i in range(101)))
    text = simulate("--like", failures, "--hosts", 10)
    assert re.search(r"100 failures in 41d 16:00: 1 % of the hosts fail in an hour \(0\.81\d % to 1\.22 %\)", text), text

    failures.write_text("10:30,node7\nnode7,10:30\n")
    assert f"{failures}: line 2: expected a time and a host" in simulate("--like", failures, "--hosts", 10, status=2)
    assert "--hosts" in simulate("--like", failures, status=2)
    failures.write_text("")
    assert "too few failures" in simulate("--like", failures, "--hosts", 10, status=2)


def a_spreadsheet_gives_the_same_rate(case):
    # One of 10 hosts fails every 6 hours: 1/60 of them in an hour.
    failures = case.folder / "failures.csv"
    failures.write_text("Outages\n\nNode;Date\n" + "".join(f"node{i % 7};{46000 + i / 4}\n" for i in range(41)).replace(".", ","))
    text = simulate("--like", failures, "--hosts", 10)
    assert "40 failures in 10d 00:00: 1.67 %" in text and "read as serial dates" in text, text

    failures.write_text("01/02/2026 10:00,a\n01/03/2026 10:00,b\n")
    assert "ambiguous: pass --time-format" in simulate("--like", failures, "--hosts", 10, status=2)
    assert "1 failure in 28d 00:00" in simulate("--like", failures, "--hosts", 10, "--time-format", "dmy")


def the_largest_clusters_can_be_simulated(_):
    # 100,000 accelerators, 8 a host, for 100 days: a failure every ten minutes.
    text = simulate("--hosts", 12500, "--days", 100)
    assert "a failure every 9.6 min" in text and "groups" in text, text


def what_is_no_strategy_is_refused_by_name(_):
    assert "the nearest is spares" in simulate("--strategy", "groups:spare=1", status=2)
    assert "expected 1 to 100000, found 0" in simulate("--hosts", 0, status=2)
    assert "excludes" in simulate("--preset", "hyperpod", "--hosts", 8, status=2)


if __name__ == "__main__":
    main(the_published_figures_are_there_to_the_digit, a_list_of_failures_says_how_often_hosts_fail, a_spreadsheet_gives_the_same_rate,
         the_largest_clusters_can_be_simulated, what_is_no_strategy_is_refused_by_name)
