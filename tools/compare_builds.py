#!/usr/bin/env python3
"""Runs the same tiny jobs with two builds, and compares their results bit by bit.

    tools/compare_builds.py OLD/build/release build/release
    tools/compare_builds.py OLD/build/release build/release 'hooks-zero3-*' --resume

A job of `teson train` is named MODEL-SHARDING-DTYPE-DEVICE-FEATURE, and one of `teson launch`
launch-SCRIPT-LAYOUT. Without a pattern, a quick set runs that has every value of each of these.
The exit status is 0 only if all jobs succeed and are equal.
"""

from __future__ import annotations

import argparse
import fnmatch
import hashlib
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SUPPORT = ROOT / "tests/support"
sys.path[:0] = [str(SUPPORT), str(ROOT / "tests/end_to_end")]
import conversations_test  # type: ignore[import-not-found]  # noqa: E402
import harness  # type: ignore[import-not-found]  # noqa: E402
import on_mesh  # type: ignore[import-not-found]  # noqa: E402
import released_scripts  # type: ignore[import-not-found]  # noqa: E402
from interpreter import PYTHON  # type: ignore[import-not-found]  # noqa: E402

ZOO = SUPPORT / "models/zoo.py"
STEPS = 4  # of on_mesh.JOB
COMMON = [
    *(value for value in on_mesh.JOB if not value.startswith(("model.", "cluster."))),
    "batch.microbatches=2",
    "optimizer.decay_steps=2",  # so that a run of fewer steps is the beginning of this one
    'cluster.buckets=["*.?"]',
    "cluster.audit_cost=0",
    f"model.python={PYTHON}",
]
MODELS = {
    "llama": [value for value in on_mesh.JOB if value.startswith("model.")],
    "cpp": ["model.module=./own_model"],
    "compiled": [f"model.module={ZOO}:nanogpt", "train.route=compiler"],
    "hooks": [f"model.module={ZOO}:nanogpt", "train.route=hooks"],
    "transformers": ["train.init_from=./base", "data.vocabulary=0"],
}
SHARDINGS = {
    "single": on_mesh.mesh(),
    "ddp": on_mesh.mesh(replicas=2, share="update"),
    "zero1": on_mesh.mesh(shards=2, share="update"),
    "zero2": on_mesh.mesh(shards=2, share="gradients"),
    "zero3": on_mesh.mesh(shards=2, share="weights"),
}
DTYPES = {dtype: [f"train.compute={dtype}"] for dtype in ("fp32", "bf16")}
DEVICES = {"cpu": ["train.device=cpu"], "emulated": ["train.device=cuda"]}
SPLITS = ("tensor", "pipeline", "context")
FEATURES = {
    "plain": [],
    "muon": ["optimizer.method=muon"],
    "lora": ["lora.rank=4"],
    **{split: [f"cluster.{split}_parallel=2"] for split in SPLITS},
    "packed": ["data.corpus=chat.jsonl", "data.text_field=messages", "batch.sequence_length=128"],
    "eager": ["train.engine=eager"],
    "function": [f"data.function={ZOO}:pair", "batch.sequences=2"],
    "validation": ["train.evaluate_batches=2"],
}
AXES: list[dict[str, Any]] = [MODELS, SHARDINGS, DTYPES, DEVICES, FEATURES]
QUICK = """
    llama-ddp-fp32-cpu-muon  llama-zero2-bf16-emulated-tensor  llama-single-fp32-cpu-pipeline
    llama-single-bf16-cpu-context  llama-zero3-fp32-cpu-packed  llama-zero1-bf16-cpu-eager
    cpp-zero3-fp32-cpu-plain  compiled-zero3-bf16-cpu-function  hooks-zero3-bf16-emulated-plain
    hooks-single-fp32-cpu-validation  transformers-single-fp32-cpu-lora
    launch-loop-sharded  launch-trainer-replicated  launch-experts-sharded  launch-grpo-single
""".split()
SAVE_BASE = """import pathlib, sys
sys.path.append("../../end_to_end")
import exports
exports.save_tiny(pathlib.Path(sys.argv[1]), "granite", intermediate_size=64)"""


class Job(NamedTuple):
    model: str
    sharding: str
    dtype: str
    device: str
    feature: str

    def is_supported(self) -> bool:
        """See docs/reference/features.md."""
        if self.feature == "eager":
            return self.model in ("llama", "cpp") and self.sharding not in ("zero2", "zero3")
        if self.feature in SPLITS:
            return self.model in ("llama", "compiled", "transformers")
        if self.feature == "function":  # a causal language model takes no pairs
            return self.model in ("compiled", "hooks")
        without = {"lora": ("llama", "cpp"), "packed": ("cpp",)}
        return self.model not in without.get(self.feature, ())

    def sets(self) -> list[str]:
        sets = COMMON + [each for axis, value in zip(AXES, self) for each in axis[value]]
        if self.feature in (*SPLITS, "lora", "packed"):  # nanoGPT cannot be split or packed
            return [each.replace(":nanogpt", ":llama") for each in sets]
        return sets

    def steps(self) -> int:
        return STEPS

    def inputs(self) -> list[object]:
        files = [ZOO, Path(conversations_test.__file__), harness.TINY]
        return [self.sets(), *(path.read_bytes() for path in files)]

    def prepare(self, folder: Path, cache: Path) -> None:
        if self.model == "transformers" and not (cache / "base/model.safetensors").exists():
            command = [PYTHON, "-c", SAVE_BASE, cache / "base"]
            subprocess.run(command, cwd=SUPPORT / "hugging_face", check=True, capture_output=True)
        conversations_test.write_conversations(folder)
        (folder / "base").symlink_to(cache / "base")

    def run(self, case: Any, build: Path, sets: list[str]) -> Any:
        # A run resumes only with the same model.module.
        (case.folder / "own_model").unlink(missing_ok=True)
        (case.folder / "own_model").symlink_to(build / "bin/example_own_model")
        env = {"TESON_TEST_DEVICE_COUNT": "64"}
        if self.device == "emulated":
            env["TESON_DEVICE_PLUGIN"] = str(build / "bin/libteson_test_device.so")
        sets = [*self.sets(), "cluster.heartbeat_ms=1000", *sets]
        return case.train(sets=sets, env=env, program=build / "bin/teson", seconds=600)

    def saved(self, run: Path) -> dict[str, Any]:
        """The execution class is recorded as a part of plan_hash."""
        checkpoint = max(run.glob("checkpoints/inc-*"))
        manifest = json.loads((checkpoint / "manifest.json").read_text())["checkpoint"]
        found = {key: manifest["meta"][key] for key in ("parameters", "plan_hash")}
        for section in manifest["sections"]:
            files = [(checkpoint / file["name"]).read_bytes() for file in section["files"]]
            layout = repr([section.get("pieces"), section.get("blocked")]).encode()
            found[f"checkpoint.{section['name']}"] = digest(b"".join([*files, layout]))
        return found


class Script(NamedTuple):
    script: str
    layout: str

    def steps(self) -> int:
        return int(released_scripts.STEPS)

    def inputs(self) -> list[object]:
        files = [Path(released_scripts.__file__), *released_scripts.RELEASE.glob("jobs/*.py")]
        return [self, *(path.read_bytes() for path in sorted(files))]

    def run(self, case: Any, build: Path, sets: list[str]) -> Any:
        return released_scripts.launch(case, "run", *self, sets=sets, program=build / "bin/teson")

    def saved(self, run: Path) -> dict[str, Any]:
        """A Trainer's checkpoint holds timings, so only --resume tests a script's checkpoints."""
        lines = json.loads(run.with_name("logged.json").read_text())
        return {f"logged.{key}": [x.get(key) for x in lines] for line in lines for key in line}


SCRIPT_AXES = [released_scripts.COMMANDS, released_scripts.LAYOUTS]
JOBS: dict[str, Job | Script] = {
    "-".join(job): job for job in map(Job._make, itertools.product(*AXES)) if job.is_supported()
}
JOBS |= {"-".join(("launch", *each)): Script(*each) for each in itertools.product(*SCRIPT_AXES)}


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def results_of(job: Job | Script, run: Any) -> dict[str, Any]:
    """JSON keeps every bit of a number."""
    summary, metrics = run.summary(), run.lines("metrics.jsonl")
    assert (summary["status"], summary["failures_total"]) == ("completed", 0), run.text()
    assert summary["weights_sha256"] and len(metrics) == job.steps(), run.text()
    found = {key: summary[key] for key in ("weights_sha256", "val_loss")}
    for key in ("loss", "gradient_norm", "learning_rate"):
        found[key] = [line[key] for line in metrics]
    for key in ("router_aux_loss", "expert_load_max", "expert_load_min"):
        found[key] = [line.get(key) for line in metrics]
    found["ledger"] = [
        [line["step"], lane["lane"], lane["samples"], lane["sample_hash"]]
        for line in run.lines("ledger.jsonl")
        for lane in line["lanes"]
    ]
    return found | job.saved(run.folder)


def train(job: Job | Script, cache: Path, *sessions: tuple[Path, list[str]]) -> dict[str, Any]:
    """Each session is a build and its own settings. A job that fails leaves its folder."""
    # Both builds get the same folder, since plan_hash covers the absolute path of a base model.
    name = digest(repr([cache, job]).encode())[:8]
    folder = Path(tempfile.gettempdir(), f"teson-compare-{name}")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    case = harness.Case(folder)
    if isinstance(job, Job):
        job.prepare(folder, cache)
    try:
        for build, sets in sessions:
            run = job.run(case, build, sets)
        found = results_of(job, run)
    except (AssertionError, OSError) as error:
        raise RuntimeError(f"with {build}, in {case.folder}: {error}") from None
    finally:
        case.end()
    shutil.rmtree(case.folder)
    return found


def cached(job: Job | Script, cache: Path, build: Path, sets: list[str]) -> dict[str, Any]:
    """Trains again once the job, the build, its Python sources or their libraries have changed."""
    programs = ("teson", "teson-worker", "example_own_model", "libteson_test_device.*")
    patterns = [f"bin/{name}" for name in programs]
    patterns += ["python/teson/*.so", "python/teson/*.py", "python/teson/*/**/*.py"]
    files = [path for pattern in patterns for path in build.glob(pattern)]
    stamps = [(str(path), path.stat().st_mtime_ns) for path in sorted(files)]
    libraries = sorted(p.name for p in PYTHON.parents[1].glob("lib/*/site-packages/*.dist-info"))
    key = [Path(__file__).read_bytes(), job.inputs(), sets, stamps, libraries]
    path = cache / f"{digest(repr(key).encode())}.json"
    if not path.exists():
        path.write_text(json.dumps(train(job, cache, (build, sets))))
    found: dict[str, Any] = json.loads(path.read_text())
    return found


def compare(job: Job | Script, options: argparse.Namespace) -> list[str]:
    """Returns a line for each result that differs."""
    cache = options.cache
    old = cached(job, cache, options.old, [])
    if options.resume:
        half = [f"train.steps={job.steps() // 2}"]
        new = train(job, cache, (options.old, half), (options.new, options.set))
    else:
        new = cached(job, cache, options.new, options.set)
    return [
        f"{key}: {old.get(key)!s:.100} | {new.get(key)!s:.100}"
        for key in {**old, **new}
        if key not in options.ignore and repr(old.get(key)) != repr(new.get(key))
    ]


def main() -> int:
    def absolute(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("old", type=absolute, help="a build folder")
    add("new", type=absolute, help="another one")
    add("patterns", nargs="*", help="shell patterns that select among all jobs")
    add("--all", action="store_true", help=f"run all {len(JOBS)} jobs")
    add("--list", action="store_true", help="only print the names of the jobs")
    add("--resume", action="store_true", help="the new build finishes runs that the old one began")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="for the new build only")
    add("--ignore", action="append", default=[], metavar="RESULT", help="such as plan_hash")
    add("--cache", type=absolute, default=ROOT / "build/compare_builds", help="keeps the results")
    options = parser.parse_intermixed_args()
    names = list(JOBS) if options.all else [] if options.patterns else QUICK
    for pattern in options.patterns:
        names += fnmatch.filter(JOBS, pattern) or parser.error(f"no job matches {pattern}")
    options.cache.mkdir(parents=True, exist_ok=True)
    outcomes = []
    for name in dict.fromkeys(names):
        if options.list:
            print(name)
            continue
        try:
            lines = compare(JOBS[name], options)
            outcomes.append("DIFFERENT" if lines else "equal")
        except (RuntimeError, subprocess.CalledProcessError) as error:
            first, *rest = str(error).splitlines()
            lines = [first, *rest[-3:]]
            outcomes.append("FAILED")
        print(f"{name}: {outcomes[-1]}", *lines, sep="\n    ", flush=True)
    if outcomes:
        print(f"{outcomes.count('equal')} of {len(outcomes)} jobs are equal")
    return int(any(outcome != "equal" for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
