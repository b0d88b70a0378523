"""The stored runs of all releases give the reports that 0.5.0 (9879aa4a) made of them.

9879aa4a/reports.json.xz holds what `read_reports` finds in that release's pages and metrics.
"""

import json
import lzma
import re
import tarfile

import pytest
from released_runs import RELEASES, teson

pytestmark = pytest.mark.one_process

EXPECTED = json.loads(lzma.decompress((RELEASES / "9879aa4a/reports.json.xz").read_bytes()))
# That release counted the SIGKILL of a torchrun job's rank as "other".
MISCOUNTED = [
    ("861df3c6", "runs/ddp-ebbaa140"),
    ("861df3c6", "runs/trainer-24b9172b"),
    ("8afae632", "runs/in_place-0011dba9"),
    ("8afae632", "runs/snapshot-ee381ee6"),
]
KINDS = 'teson_failures_by_kind_total{kind="%s"}'


def read_reports(page, metrics):
    """Returns the figures of one run, without those that depend on its folder."""
    (data,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', page)
    (figures,) = json.loads(data)["runs"]
    del figures["folder"]
    lines = re.sub(r'run="[^"]*",folder="[^"]*",?', "", metrics).splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return figures | {name: float(value) for name, value in samples}


def flattened(value, path=""):
    if not isinstance(value, (dict, list)) or not value:
        return {path: value}
    parts = value.items() if isinstance(value, dict) else enumerate(value)
    return {
        at: leaf for key, part in parts for at, leaf in flattened(part, f"{path}/{key}").items()
    }


@pytest.mark.parametrize("release", sorted(EXPECTED))
def test_a_stored_run_gives_the_same_report_and_metrics(case, release):
    for path in (RELEASES / release).glob("*run*.tar.*"):
        with tarfile.open(path) as archive:
            archive.extractall(case.folder)
    runs = [each.parent.relative_to(case.folder) for each in case.folder.rglob("events.jsonl")]
    assert sorted(map(str, runs)) == sorted(EXPECTED[release])
    for run, expected in EXPECTED[release].items():
        teson(case, "report", run, "--output=page.html")
        teson(case, "report", run, "--prometheus=metrics.txt")
        texts = ((case.folder / name).read_text() for name in ("page.html", "metrics.txt"))
        found = flattened(read_reports(*texts))
        if (release, run) in MISCOUNTED:
            expected = expected | {KINDS % "other": 0, KINDS % "SIGKILL": expected[KINDS % "other"]}
        for name, value in flattened(expected).items():  # A later release may add figures.
            is_real = isinstance(value, float)
            wanted = pytest.approx(value, rel=1e-9, nan_ok=True) if is_real else value
            assert found[name] == wanted, f"{run}: {name}"
