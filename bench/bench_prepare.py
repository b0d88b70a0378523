"""Time and memory of `teson prepare` on Parquet files of two sizes, beside `tokenizers`.

Each file is one row group of documents of about 600 bytes, in Zipf-distributed words. Memory is
the sum of the resident peaks of `teson` and its Python child.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

try:
    import numpy
    import pyarrow
    import pyarrow.compute
    import pyarrow.parquet
    import tokenizers
except ImportError as error:
    print(f"skipped: {error}; `make test` installs it", file=sys.stderr)
    sys.exit(77)

TESON = os.environ.get("TESON", "build/release/bin/teson")
WORDS, WORDS_A_ROW, ROWS_A_CHUNK = 50_000, 90, 20_000


def write_parquet(path: Path, megabytes: int) -> None:
    random = numpy.random.default_rng(1)
    letters = list("etaoinshrdlucmfwypvbgk")
    words = pyarrow.array("".join(random.choice(letters, 2 + i % 9)) for i in range(WORDS))
    offsets = numpy.arange(ROWS_A_CHUNK + 1, dtype="int32") * WORDS_A_ROW

    def chunk() -> pyarrow.Table:
        ranks = (WORDS ** random.random(offsets[-1])).astype("int32")
        rows = pyarrow.ListArray.from_arrays(offsets, words.take(ranks - 1))
        return pyarrow.table({"text": pyarrow.compute.binary_join(rows, " ")})

    pyarrow.parquet.write_table(chunk(), path)
    rows = round(megabytes * 1e6 / path.stat().st_size * ROWS_A_CHUNK)
    table = pyarrow.concat_tables(chunk() for _ in range(0, rows, ROWS_A_CHUNK))
    pyarrow.parquet.write_table(table.slice(0, rows), path, row_group_size=rows)


def prepare(path: Path) -> tuple[float, float]:
    """Returns seconds and megabytes."""
    job = path.with_suffix(".toml")
    corpus, prepared = json.dumps(str(path)), json.dumps(str(path.with_suffix("")))
    job.write_text(f"[data]\nvocabulary = 8192\ncorpus = {corpus}\nprepared = {prepared}\n")
    began, peaks = time.monotonic(), {}
    with subprocess.Popen([TESON, "prepare", str(job)], stdout=sys.stderr) as process:
        while process.poll() is None:
            with contextlib.suppress(OSError):
                children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
                for pid in (str(process.pid), *children.split()):
                    if peak := re.search(
                        r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()
                    ):
                        peaks[pid] = int(peak[1]) * 1024 / 1e6
            time.sleep(0.02)
    if process.returncode != 0 or len(peaks) < 2:
        sys.exit("`teson prepare` failed, or this kernel does not list a process's children")
    return time.monotonic() - began, sum(peaks.values())


def peer_seconds(path: Path) -> float:
    """Only reads and tokenizes, with the tokenizer that `teson` has learned."""
    tokenizer = tokenizers.Tokenizer.from_file(str(path.with_suffix("") / "tokenizer.json"))
    began = time.monotonic()
    for batch in pyarrow.parquet.ParquetFile(path).iter_batches(4096):
        tokenizer.encode_batch_fast(batch["text"].to_pylist())
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument(
        "--quick", action="store_true", help="10 and 100 MB instead of 100 and 1000"
    )
    arguments = parser.parse_args()

    def tell(name: str, value: float, unit: str) -> None:
        line = json.dumps({"name": f"prepare.{name}", "value": value, "unit": unit})
        print(line if arguments.json else f"prepare.{name}: {value:.2f} {unit}", flush=True)

    times: list[float] = []
    for megabytes in (10, 100) if arguments.quick else (100, 1000):
        with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
            path = Path(folder, "corpus.parquet")
            write_parquet(path, megabytes)
            seconds, memory = prepare(path)
            tell(f"{megabytes}_MB.time", seconds, "s")
            tell(f"{megabytes}_MB.memory", memory, "MB")
            if not times:
                tell(f"{megabytes}_MB.time_to_tokenizers", seconds / peer_seconds(path), "x")
            times.append(seconds)
    tell("time_of_ten_times_the_size", times[1] / times[0], "x")


if __name__ == "__main__":
    main()
