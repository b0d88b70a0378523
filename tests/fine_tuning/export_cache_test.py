"""What makes the cache of exports miss."""

import contextlib
import importlib
import io
import os
import pathlib
import random
import sys
import time

import pytest

from teson.training.prepare import export_cache

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

FILES = {"model.json": b"table", "training.json": b"calls", "model.safetensors": b"weights"}


class Job:
    def __init__(self, case):
        self.case, self.runs = case, 0
        for name in ("base/config.json", "packages/library_under_test.py"):
            (case.folder / name).parent.mkdir()
            (case.folder / name).write_text("")
        sys.path.append(str(case.folder / "packages"))
        sys.modules.pop("library_under_test", None)
        importlib.import_module("library_under_test")
        time.sleep(0.02)  # a file's times advance in ticks

    def exports(self, settings=None, route="compiler", **fields):
        """Whether a new run has to export. Either way it must get the files and the warning."""
        self.runs += 1
        run, calls = self.case.folder / f"run-{self.runs}", []
        run.mkdir()
        request = {"command": "model", "folder": str(run / "model"), "resumes": False, **fields}
        request["settings"] = {
            "run_dir": str(run),
            "base_model_dir": str(self.case.folder / "base"),
            "model.module": "teson.hf:causal_lm",
            "data.prepared": "",
            "train.route": "auto",
            "describe": False,
            **(settings or {}),
        }

        def export(asked):
            calls.append(asked)
            folder = pathlib.Path(asked["folder"])
            folder.mkdir(exist_ok=True)
            for name, content in FILES.items():
                (folder / name).write_bytes(content)
            print("a warning", file=sys.stderr)
            return {"route": route}

        with contextlib.redirect_stderr(io.StringIO()) as said:
            assert export_cache.cached(request, export, export_cache.Start()) == {"route": route}
        assert said.getvalue() == "a warning\n"
        assert {path.name: path.read_bytes() for path in (run / "model").iterdir()} == FILES
        return bool(calls)


def test_a_change_of_any_input_is_a_miss(case):
    job = Job(case)
    assert job.exports() and not job.exports()
    assert not job.exports({"train.steps": 7, "optimizer.learning_rate": 1, "cluster.replicas": 3})
    for settings in ({"lora.rank": 8}, {"train.seed": 2}, {"a.later_key": 1}):
        assert job.exports(settings) and not job.exports(settings)
    assert job.exports(packed=True) and job.exports(last_rows=3)
    for name in ("base/config.json", "packages/library_under_test.py", "packages/installed.py"):
        (case.folder / name).write_text("#")
        time.sleep(0.02)
        assert job.exports() and not job.exports(), name
    os.environ["TORCH_UNDER_TEST"] = "1"
    assert job.exports()


def test_users_code_and_failures_are_not_cached(case):
    job = Job(case)
    for key in ("model.module", "model.loss", "data.dataset", "data.function"):
        assert job.exports({key: "own.py:name"}) and job.exports({key: "own.py:name"})
    assert job.exports(route="hooks") and job.exports(route="hooks")
    assert job.exports(resumes=True, keeps_weights=False) and job.exports()
    assert job.exports(obstacle="no worker")


def test_a_damaged_or_unwritable_cache_changes_no_result(case):
    job, draw = Job(case), random.Random(1)
    job.exports()
    (entry,) = (case.folder / ".cache/exports").iterdir()
    whole = entry.read_bytes()
    places = [whole.rindex(content) for content in FILES.values()]
    for place in [*places, *draw.sample(range(len(whole) - 400, len(whole)), 60)]:
        entry.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
        job.exports()
    entry.write_bytes(whole[: len(whole) // 2])
    assert job.exports() and not job.exports()
    os.environ["TESON_CACHE_DIR"] = str(entry)
    assert job.exports() and job.exports()
