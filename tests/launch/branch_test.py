"""A script's run can be branched, left and debugged, and a bug in the script loses no step."""

import json
import os
import signal
import subprocess

import pytest
from harness import HANG_SECONDS, TESON
from interpreter import PYTHON
from launching import ENVIRONMENT, SCRIPTS, launch, plain, sha_of, start
from preparing import need
from reference import torch

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

LOOP = SCRIPTS / "branching_loop.py"
SFT = SCRIPTS / "branching_sft.py"


def teson(case, *words, status=0, typed="", env=None):
    done = subprocess.run(
        [str(word) for word in (TESON.absolute(), *words)],
        input=typed,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=case.folder,
        env=os.environ | ENVIRONMENT | (env or {}),
        timeout=5 * HANG_SECONDS,
        check=False,
    )
    assert done.returncode == status, done.stdout
    return done.stdout


def files_in(*folders):
    paths = (path for folder in folders for path in folder.rglob("*") if path.is_file())
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in paths}


def assert_same_weights(case, found, expected):
    weights = (torch.load(case.folder / name) for name in (found, expected))
    torch.testing.assert_close(*weights, rtol=0, atol=1e-6)


def test_a_loop_is_branched_and_left_at_a_named_step(case):
    first = launch(case, "first", [LOOP, "--out=a/w.pt"], sets=["checkpoint.every=6"])
    assert "name that checkpoint as" in teson(case, "export", "first", "last", status=2)
    assert "name one of 11, 6" in teson(case, "save", "first:7", "half", status=2)
    assert "step 6 is kept as" in teson(case, "save", "first:6", "half")
    before = files_in(first.folder, case.folder / "a")

    teson(case, "export", "first:half", "export")
    plain(case, [LOOP, "--out=plain/w.pt", "--rate=0.1", "--plain=6:export"])
    branch = {"options": ["--start-from=first:half"], "sets": ["checkpoint.interval=off"]}
    ranks = ["--start-from=first:half", "--torchrun-ranks=2"]
    assert (
        "give --torchrun-ranks 1" in launch(case, "branch", [LOOP], status=2, options=ranks).text()
    )
    taken = launch(case, "first", [LOOP, "--out=b/w.pt"], status=2, **branch)
    assert "its own --run-dir" in taken.text()
    refused = launch(case, "branch", [LOOP, "--out=a/w.pt", "--rate=0.1"], status=1, **branch)
    assert "this branch would change" in refused.text(), refused.text()
    branch["options"].append("--accept-changes")
    command = [LOOP, "--out=b/w.pt", "--rate=0.1"]
    run = launch(case, "branch", command, inject=["kill:replica=0,step=9"], **branch)
    assert_same_weights(case, "b/w.pt", "plain/w.pt")
    rates = {line["step"]: line["learning_rate"] for line in run.lines("metrics.jsonl")}
    assert list(rates.values()) == [0.01] * 6 + [0.1] * 6 and "ledger" not in run.text()
    assert "script has ended" in launch(case, "branch", command, **branch).text()
    assert files_in(first.folder, case.folder / "a") == before

    teson(case, "report", "first", "branch")
    page = (case.folder / "report.html").read_text()
    assert '"name":"branch"' in page and "--rate" not in page


def test_a_running_job_saves_on_request_and_takes_other_arguments(case):
    command = [LOOP, "--out=a/w.pt"]
    run = start(case, "run", [*command, "--max_steps=100000"], env={"PAUSE": "0.05"})
    run.wait_step(2, seconds=HANG_SECONDS)
    step = int(teson(case, "save", "run", "now").split()[1])
    (kept,) = (run.folder / "saved/now").glob("inc-*")
    assert step > 2 and kept.name.endswith(f"{step:012}")
    run.process.send_signal(signal.SIGINT)
    stopped = run.wait().summary()["steps"]

    command.append(f"--max_steps={stopped + 4}")
    refused = launch(case, "run", [*command, "--rate=0.1"], status=2)
    assert "give --accept-changes" in refused.text()
    launch(case, "run", command, options=[f"--stop-at={stopped + 2}"])
    run = launch(case, "run", [*command, "--rate=0.1"], options=["--accept-changes"])
    rates = [line["learning_rate"] for line in run.lines("metrics.jsonl")]
    assert rates == [0.01] * (stopped + 2) + [0.1] * 2
    assert "--rate" not in (run.folder / "events.jsonl").read_text()
    ended = launch(case, "run", [*command, "--rate=0.2"], options=["--accept-changes"], status=2)
    assert "--rewind STEP if the script has ended" in ended.text()


@pytest.mark.parametrize(
    "bug, replicas, shards",
    [
        ("BUG", 2, 1),
        pytest.param("BUG", 1, 2, marks=pytest.mark.soak),
        pytest.param("AFTER", 1, 1, marks=pytest.mark.soak),
    ],
)
def test_a_bug_stops_the_run_with_its_last_good_step_saved(case, bug, replicas, shards):
    command = [LOOP, "--out=out/w.pt"]
    layout = {"replicas": replicas, "options": [f"--shards={shards}"]}
    layout["sets"] = ["checkpoint.every=5"]
    run = launch(case, "run", command, status=1, env={bug: "9"}, **layout)
    reason = run.summary()["reason"]
    assert "branching_loop.py:" in reason and "resumes from step 8" in reason, run.text()

    before = files_in(run.folder)
    debug = ["launch", "--run-dir=run", f"--set=model.python={PYTHON}", "--debug", *command]
    (scratch := case.folder / "scratch").mkdir()
    env = {bug: "9", "TMPDIR": str(scratch)}
    said = teson(case, *debug, status=1, typed="p f'in step {step}'\n", env=env)
    assert "debugging from step 8" in said and "(Pdb) 'in step 9'" in said, said
    assert files_in(run.folder) == before and not list(scratch.glob("teson-debug*"))

    fixed = launch(case, "run", command, **layout)
    assert "resumed from step 8" in fixed.text()
    assert sha_of(fixed) == sha_of(launch(case, "sound", [LOOP, "--out=sound/w.pt"]))


def test_a_damaged_checkpoint_is_refused_at_the_first_start(case):
    command = [LOOP, "--out=out/w.pt"]
    (file,) = launch(case, "run", command, options=["--stop-at=3"]).folder.glob("*/inc-*/*.bin")
    data = bytearray(file.read_bytes())
    data[4200] ^= 1
    file.write_bytes(data)
    run = launch(case, "run", command, status=2)
    assert "is whole" in run.text() and len(run.summary()["failures"]) == 1, run.text()
    branch = launch(case, "branch", command, options=["--start-from=run"], status=2)
    assert file.name in branch.text() and not branch.lines("events.jsonl"), branch.text()


def save_tiny_llama(case):
    need("trl")
    import tiny_models
    from reference import transformers

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=259, num_hidden_layers=1, **sizes, **tiny_models.IDS
    )
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(case.folder / "model")
    tiny_models.tokenizer().save_pretrained(case.folder / "model")


def weights_in(folder):
    from safetensors.torch import load_file

    (file,) = folder.glob("*model.safetensors")
    return load_file(file)


@pytest.mark.soak
@pytest.mark.forks("trl")
@pytest.mark.parametrize(
    "layout, lora", [("--context-parallel=2", ""), ("--tensor-parallel=2", ""), ("--shards=2", "1")]
)
def test_plain_python_finishes_the_export_of_any_layout(case, layout, lora):
    save_tiny_llama(case)
    env = {"LORA": lora}
    sets = ["checkpoint.every=20"]
    launch(case, "run", [SFT, "out", 1e-3], sets=sets, options=[layout], env=env)
    assert "accumulation_steps must be 4" in teson(case, "export", "run:20", "export")
    plain(case, [SFT, "left", 1e-3, "export"], env=env)
    left, whole, early = (weights_in(case.folder / name) for name in ("left", "out", "export"))
    torch.testing.assert_close(left, whole, rtol=0, atol=1e-5)
    assert max((early[name] - whole[name]).abs().max() for name in whole) > 1e-4


@pytest.mark.soak
@pytest.mark.forks("trl")
def test_three_rates_branch_from_a_sharded_trl_run(case):
    save_tiny_llama(case)

    def weights(folder):
        return weights_in(case.folder / folder)

    def losses(folder):
        state = json.loads((case.folder / folder / "checkpoint-26/trainer_state.json").read_text())
        return [line["loss"] for line in state["log_history"]]

    sets = ["checkpoint.every=20"]
    first = launch(case, "first", [SFT, "first-out", 1e-3], sets=sets, options=["--shards=2"])
    before = files_in(first.folder, case.folder / "first-out")
    plain(case, [SFT, "left", 1e-3, "first-out/checkpoint-20"])
    torch.testing.assert_close(weights("left"), weights("first-out"), rtol=0, atol=1e-5)

    teson(case, "export", "first:20", "export")
    options = ["--start-from=first:20", "--shards=2"]
    shared = launch(case, "3e-4", [SFT, "first-out", 3e-4], options=options, status=2)
    assert "has the output_dir of the run" in shared.text(), shared.text()
    for rate, shards in (("3e-4", 2), ("3e-3", 2), ("1e-2", 1)):
        options[1] = f"--shards={shards}"
        launch(case, rate, [SFT, f"branch-{rate}", rate], options=options)
        plain(case, [SFT, f"plain-{rate}", rate, "export"])
        found = weights(f"branch-{rate}")
        torch.testing.assert_close(found, weights(f"plain-{rate}"), rtol=0, atol=1e-5)
        assert losses(f"branch-{rate}") == pytest.approx(losses(f"plain-{rate}"), abs=1e-5)
        assert not torch.allclose(found["lm_head.weight"], weights("left")["lm_head.weight"])
    assert files_in(first.folder, case.folder / "first-out") == before
    logged = (case.folder / "1e-2/logged/metrics.jsonl").read_text().splitlines()
    assert {json.loads(line)["step"] for line in logged} == set(range(2, 27, 2))
