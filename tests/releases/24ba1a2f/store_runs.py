"""TESON=PROGRAM store_runs.py: makes runs.tar.xz with a build of 24ba1a2f, in an empty folder.

The archive holds runs/SCRIPT-LAYOUT after three steps, and in bucket/ the objects of another such
run. expected/SCRIPT has the results of one worker that was never interrupted.
"""

import pathlib
import shutil
import subprocess
import sys

sys.path += [str(pathlib.Path(__file__).parents[2] / name) for name in ("support", "end_to_end")]
import harness
import s3
from released_scripts import COMMANDS, RELEASE, STORED_STEPS, cpu_type, launch

LEFT_OUT = ("secret", "lock", ".lock", "logs", "report.html", "events.out.*")
HALF = [f"train.steps={STORED_STEPS}", "checkpoint.keep=1"]

case = harness.Case(pathlib.Path.cwd())
pathlib.Path("runs").mkdir()
for script in COMMANDS:
    whole, expected = launch(case, script, script, "single"), pathlib.Path("expected", script)
    expected.mkdir(parents=True)
    shutil.copy("logged.json", expected)
    for file in ("metrics.jsonl", "ledger.jsonl", "summary.json"):
        shutil.copy(whole.folder / file, expected)
    for layout in ("sharded",) if script == "experts" else ("single", "sharded"):
        launch(case, f"runs/{script}-{layout}", script, layout, sets=HALF).output.unlink()
with s3.serve(case.folder) as store:
    sets = [*HALF, f"checkpoint.dir={s3.URL}"]
    launch(case, "uploaded", "loop", "sharded", sets=sets, env=store.environment)
    for key in store.keys():
        pathlib.Path("bucket", key).parent.mkdir(parents=True, exist_ok=True)
        pathlib.Path("bucket", key).write_bytes(store.get(key))
pathlib.Path("expected/cpu.txt").write_text(cpu_type())
options = ["--numeric-owner", "--sort=name", *(f"--exclude={name}" for name in LEFT_OUT)]
contents = ["runs", "bucket", "expected"]
subprocess.run(["tar", "-cJf", RELEASE / "runs.tar.xz", *options, *contents], check=True)
