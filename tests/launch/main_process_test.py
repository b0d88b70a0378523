"""What a script guards by its rank happens once."""

import json

import pytest
from interpreter import needs
from launching import SCRIPTS, launch

LEDGER = "before,on_train_begin,stored,is_world_process_zero,process_index,text,early return,RANK"


def run_guarded(case, deaths, workers, **arguments):
    needs("transformers", "accelerate")
    for place in deaths:
        (case.folder / f"die-{place}").write_text(str(workers))
    run = launch(case, "run", [SCRIPTS / "guarded.py"], **arguments)
    assert len(run.summary()["failures"]) == len(deaths) + len(arguments.get("inject", ()))
    assert not list(case.folder.glob("die-*")) and not run.summary()["faults_unfired"]
    assert (case.folder / "ledger.txt").read_text().splitlines() == LEDGER.split(",")
    assert (case.folder / "diary.txt").read_text().split() == ["step", *"12345678"]
    (folder,) = (case.folder / "out").iterdir()
    names = sorted(each.name for each in folder.iterdir())
    assert names == ["checkpoint-8", "model.safetensors", "training_args.bin"]
    state = json.loads((folder / "checkpoint-8/trainer_state.json").read_text())
    assert abs(state["epoch"] - 8 * 4 * workers / 96) < 1e-9  # torchrun's batch
    assert run.text().count("the last line") == 1, run.text()
    assert ("so the block runs again" in run.text()) == ("before" in deaths), run.text()
    return run


@pytest.mark.slow
def test_guarded_code_runs_once_although_two_leaders_die(case):
    kill, sets = ["kill:replica=0,step=4"], ["cluster.min_replicas=2"]
    run_guarded(case, ["after"], 2, replicas=2, inject=kill, sets=sets)


def test_a_death_in_a_guarded_block_leaves_no_half_file(case):
    needs("torch")
    for name in ("die", "older.txt", "source.txt"):
        (case.folder / name).write_text("kept")
    run = launch(case, "run", [SCRIPTS / "prepares.py"])
    (aside,) = run.folder.glob(f"set_aside/*/files{case.folder.resolve()}/data")
    assert (aside / "rows.txt").read_text() == "first\n" and aside.name in run.text(), run.text()
    assert (case.folder / "data/rows.txt").read_text() == "first\nsecond\n"
    assert {(case.folder / name).read_text() for name in ("older.txt", "converted.txt")} == {"kept"}


def test_an_old_transformers_is_refused_before_the_job_starts(case):
    (case.folder / "old/transformers-4.57.6.dist-info").mkdir(parents=True)
    record = case.folder / "old/transformers-4.57.6.dist-info/METADATA"
    record.write_text("Name: transformers\nVersion: 4.57.6\n")
    env = {"PYTHONPATH": str(case.folder / "old")}
    run = launch(case, "run", [SCRIPTS / "tiny_trainer.py"], env=env, status=2)
    assert "has 4.57.6. `teson torchrun" in run.text() and not run.folder.exists(), run.text()
    assert "has no such command" in launch(case, "run", ["no-such-cli"], status=2).text()


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_guarded_code_reads_sharded_weights(case):
    sets = ["cluster.min_replicas=2"]
    run_guarded(case, ["before", "after"], 4, replicas=2, sets=sets, options=["--shards=2"])
