"""The runs of scripts that 24ba1a2f has stored resume."""

import json
import tarfile

import pytest
import released_scripts
import s3
from interpreter import needs
from launching import assert_close, read_lines, sha_of
from operating import resumed_from
from released_runs import assert_same_steps, teson

STORED_HARDWARE = "torch 2.13.0+cpu, AVX2, 1 threads"
FIGURES = ("loss", "gradient_norm", "router_aux_loss", "expert_load_max", "expert_load_min")


def unpack(case):
    with tarfile.open(released_scripts.RELEASE / "runs.tar.xz") as archive:
        archive.extractall(case.folder)


def resume(case, name, layout, **arguments):
    """The result is that of the release's uninterrupted run: bit by bit with the same CPU and
    libtorch, and otherwise up to rounding."""
    script = name.partition("-")[0]
    run = released_scripts.launch(case, f"runs/{name}", script, layout, **arguments)
    assert resumed_from(run) == [released_scripts.STORED_STEPS], run.text()
    expected = case.folder / "expected" / script

    classes = {event["cause"] for event in run.lines("events.jsonl") if event["kind"] == "hardware"}
    assert classes, "the session has not recorded its hardware class"
    is_same_cpu = (case.folder / "expected/cpu.txt").read_text() == released_scripts.cpu_type()
    tolerance = 0 if is_same_cpu and classes <= {STORED_HARDWARE} else 1e-4
    print(f"    {name}: tolerance {tolerance}")
    # The hash of a GRPO microbatch covers log-probabilities, which another CPU rounds differently.
    if script != "grpo" or not tolerance:
        assert_same_steps(run.folder, expected)
    logged = (json.loads((each / "logged.json").read_text()) for each in (case.folder, expected))
    assert_close(*logged, tolerance)
    records = (read_lines(each / "metrics.jsonl") for each in (run.folder, expected))
    assert_close(*([{k: x.get(k) for k in FIGURES} for x in lines] for lines in records), tolerance)
    released = json.loads((expected / "summary.json").read_text())["weights_sha256"]
    assert sha_of(run) == released or tolerance


def test_a_loop_of_two_shards_reports_and_resumes_on_one_worker(case):
    unpack(case)
    teson(case, "report", "runs/loop-sharded")
    assert '"steps":3,' in (case.folder / "runs/loop-sharded/report.html").read_text()
    resume(case, "loop-sharded", "single")


@pytest.mark.slow
@pytest.mark.forks("trl")
def test_trl_grpo_resumes_on_two_shards(case):
    needs("trl")
    unpack(case)
    resume(case, "grpo-single", "sharded")


@pytest.mark.slow
def test_a_trainer_resumes(case):
    needs("transformers")
    unpack(case)
    resume(case, "trainer-single", "single")


@pytest.mark.soak
def test_a_loop_resumes_on_two_shards(case):
    unpack(case)
    resume(case, "loop-single", "sharded")


@pytest.mark.soak
@pytest.mark.forks("trl")
def test_sharded_trainers_resume(case):
    needs("trl")
    unpack(case)
    resume(case, "trainer-sharded", "sharded")
    resume(case, "grpo-sharded", "single")


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_a_run_with_expert_parallelism_resumes(case):
    needs("transformers")
    unpack(case)
    resume(case, "experts-sharded", "sharded")


@pytest.mark.soak
def test_a_run_resumes_from_its_bucket_alone(case):
    unpack(case)
    with s3.serve(case.folder) as store:
        for path in (case.folder / "bucket").rglob("*"):
            if path.is_file():
                store.put(str(path.relative_to(case.folder / "bucket")), path.read_bytes())
        sets = [f"checkpoint.dir={s3.URL}"]
        resume(case, "loop-bucket", "sharded", sets=sets, env=store.environment)
