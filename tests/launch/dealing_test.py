"""Only the worker that computes a batch loads it, and the result is that of plain `python`."""

import json
import re
import shutil

import on_mock_gpus
import pytest
from launching import SCRIPTS, WAITING, assert_close, launch, plain, sha_of

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]
TRAINER = SCRIPTS / "dealt_data.py"
LOOP = SCRIPTS / "dealt_loop.py"
NO_AUDITS = ["cluster.audit_cost=0"]
# Two epochs and the evaluation are probed with up to five batches each, and in the steps 1, 2, 3,
# 5 and 9 each of two workers loads one more.
CHECKED_SAMPLES = 4 * (15 + 2 * 5)
KILL = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=5"]}


def result_in(text):
    return json.loads(re.search("RESULT (.*)", text)[1])


def take_loads(case):
    """Returns the number of samples that all processes have loaded since the last call."""
    files = list(case.folder.glob("loads.*"))
    total = sum(each.stat().st_size for each in files)
    for each in files:
        each.unlink()
    return total


def notices(run):
    return re.findall(r"teson: (?:every worker loads|warning|`).*", run.text())


@pytest.mark.parametrize("kinds", ["", "workers", "workers persistent", "schedule"])
def test_all_workers_together_load_what_plain_python_does(case, kinds):
    command = [TRAINER, *kinds.split()]
    expected = result_in(plain(case, command))
    loads = take_loads(case)
    run = launch(case, "two", command, replicas=2, sets=WAITING + NO_AUDITS)
    assert_close(result_in(run.text()), expected)
    assert loads <= take_loads(case) <= loads + CHECKED_SAMPLES
    assert not notices(run)

    killed = launch(case, "killed", command, **KILL)
    assert sha_of(killed) == sha_of(run) and not notices(killed), killed.text()


@pytest.mark.parametrize("kind", ["transient", "persistent"])
def test_loader_workers_may_come_from_a_fork_server(case, kind):
    command, result = [SCRIPTS / "served_workers.py", kind], case.folder / "out/result.json"
    plain(case, command)
    expected = json.loads(result.read_text())
    result.unlink()
    run = launch(case, "killed", command, **KILL)
    assert "is back" in run.text() and not notices(run), run.text()
    assert_close(json.loads(result.read_text()), expected)


def test_augmented_batches_are_those_of_a_worker_that_loads_all(case):
    command = [TRAINER, "augmented"]
    launch(case, "whole", command, options=["--steps=3"], env={"TESON_LOAD_ALL": "1"})
    shutil.rmtree(case.folder / "whole/notes")  # The checkpoint alone must keep that choice.
    whole = launch(case, "whole", command)
    launch(case, "run", command, replicas=1, options=["--shards=2", "--steps=3"])
    run = launch(case, "run", command, **KILL)
    assert sha_of(run) == sha_of(whole) and not notices(run), run.text()
    assert_close(result_in(run.text()), result_in(whole.text()), tolerance=0)


@pytest.mark.parametrize(
    ("kinds", "cause"),
    [
        ("carrying", "Collator.previous"),
        ("carrying workers", "Collator.previous"),
        ("threshold", "Rows.reads"),
        ("stream carrying", "Collator.previous"),
        ("stream reusing", "reuses the memory of its rows"),
        ("stream workers", "the loader's workers"),
    ],
)
def test_data_with_state_is_loaded_by_every_worker(case, kinds, cause):
    command = [TRAINER, *kinds.split()]
    run = launch(case, "run", command, replicas=2, sets=WAITING)
    assert_close(result_in(run.text()), result_in(plain(case, command)))
    assert any("loads every batch, since" in each and cause in each for each in notices(run))


def test_a_subclass_of_dataloader_resumes_within_an_epoch(case):
    command = [TRAINER, "subclass"]
    launch(case, "run", command, options=["--steps=3"])
    run = launch(case, "run", command, **KILL)
    assert_close(result_in(run.text()), result_in(plain(case, command)))
    assert "the batches come from a Loader" in run.text(), run.text()


def test_a_subclass_of_dataloader_that_iterates_as_usual_is_dealt(case):
    command = [TRAINER, "subclass", "constructor"]
    expected = result_in(plain(case, command))
    loads = take_loads(case)
    run = launch(case, "two", command, replicas=2, sets=WAITING + NO_AUDITS)
    assert_close(result_in(run.text()), expected)
    # Both workers load the 32 samples of two steps again, to see whether their order matters.
    assert loads <= take_loads(case) <= loads + CHECKED_SAMPLES + 2 * 2 * 32

    launch(case, "killed", command, options=["--steps=3"])
    killed = launch(case, "killed", command, **KILL)
    assert sha_of(killed) == sha_of(run) and not notices(killed), killed.text()


def test_a_run_of_version_5_goes_on_loading_all_batches_of_a_subclass(case):
    command = [TRAINER, "subclass", "constructor"]
    launch(case, "run", command, options=["--steps=3"], env={"VERSION": "5"})
    run = launch(case, "run", command, **KILL)
    assert_close(result_in(run.text()), result_in(plain(case, command)))
    assert "the batches come from a SmallBatches" in run.text(), run.text()


def test_a_flaky_read_beside_a_growing_cache_looks_like_state_and_needs_consent(case):
    command = [TRAINER, "flaky", "metered"]
    run = launch(case, "run", command, options=["--accept-changes"], **KILL)
    sha_of(run)
    assert "gave two different batches, and loading changes `Rows.cache`" in run.text(), run.text()


def test_unrepeatable_data_trains_on_with_one_warning(case):
    command = [TRAINER, "unrepeatable", "metered"]
    launch(case, "run", command, replicas=2, sets=WAITING, options=["--steps=3"])
    run = launch(case, "run", command, **KILL)
    sha_of(run)
    assert len(run.summary()["failures"]) == 1, run.text()
    (warning,) = (line for each in case.runs for line in notices(each))
    assert "samples of Rows gave two different batches" in warning
    assert "a failure may change bits" in warning


@pytest.mark.parametrize(
    "kinds", ["schedule", "prepared schedule", "workers", "prepared workers persistent"]
)
def test_a_loop_loads_each_batch_once(case, kinds):
    command = [LOOP, *kinds.split()]
    expected = result_in(plain(case, [*command, "plain"]))
    loads = take_loads(case)
    run = launch(case, "two", command, replicas=2, sets=WAITING + NO_AUDITS)
    assert_close(result_in(run.text()), expected)
    assert loads <= take_loads(case) <= loads + CHECKED_SAMPLES
    assert not notices(run)

    launch(case, "killed", command, options=["--steps=3"])
    killed = launch(case, "killed", command, **KILL | {"inject": ["kill:replica=0,step=9"]})
    assert sha_of(killed) == sha_of(run) and not notices(killed), killed.text()


@pytest.mark.parametrize("kinds", ["augmented", "augmented workers persistent"])
def test_a_loops_augmentations_are_those_of_plain_python(case, kinds):
    command = [LOOP, *kinds.split()]
    run = launch(case, "run", command, **KILL | {"inject": ["kill:replica=0,step=9"]})
    assert result_in(run.text()) == result_in(plain(case, command)) and not notices(run)


def test_a_loop_may_read_its_batches(case):
    run = launch(case, "run", [LOOP, "reading"], **KILL)
    assert_close(result_in(run.text()), result_in(plain(case, [LOOP, "reading", "plain"])))
    (notice,) = notices(run)
    assert "the script reads the batches from dealt_loop.py" in notice


@pytest.mark.parametrize("kinds", ["nested", "stream", "stream prepared"])
def test_a_loop_keeps_its_result_through_a_kill(case, kinds):
    command = [LOOP, *kinds.split()]
    run = launch(case, "run", command, **KILL | {"inject": ["kill:replica=0,step=9"]})
    assert_close(result_in(run.text()), result_in(plain(case, [*command, "plain"])))
    assert len(run.summary()["failures"]) == 1 and not notices(run), run.text()


@pytest.mark.parametrize("kinds", ["stream", "stream schedule"])
def test_only_the_owner_collates_a_streams_batch(case, kinds):
    command = [TRAINER, *kinds.split()]
    expected = result_in(plain(case, command))
    loads = take_loads(case)
    run = launch(case, "two", command, replicas=2, sets=WAITING + NO_AUDITS)
    assert_close(result_in(run.text()), expected)
    # Both workers collate the first step, probe it, and collate one batch of each later step.
    # Only the evaluation has the probe of a map-style loader.
    checked = 4 * (5 + 2 * 5)
    assert take_loads(case) <= loads + checked + 4 * (8 + 2 * 4 + 12) < 1.5 * loads

    killed = launch(case, "killed", command, **KILL)
    assert sha_of(killed) == sha_of(run) and not notices(killed), killed.text()


@pytest.mark.parametrize("kinds", ["", "prepared"])
def test_a_loop_over_the_loader_itself_resumes_its_data_schedule(case, kinds):
    command = [LOOP, "whole", "schedule", *kinds.split()]
    first = launch(case, "run", command, options=["--steps=3"])
    run = launch(case, "run", command, **KILL | {"inject": ["kill:replica=0,step=26"]})
    assert_close(result_in(run.text()), result_in(plain(case, [*command, "plain"])))
    assert len(run.summary()["failures"]) == 1 and not notices(first) + notices(run), run.text()


def test_a_schedule_that_a_loops_loader_workers_miss_is_named_at_the_first_checkpoint(case):
    run = launch(case, "run", [LOOP, "schedule", "workers"], options=["--steps=3"])
    assert "`Rows.shown` has changed while its loader was being read" in run.text(), run.text()


def test_a_collator_may_run_the_sharded_model(case):
    command = [TRAINER, "teaching"]
    run = launch(case, "run", command, options=["--shards=2"])
    assert_close(result_in(run.text()), result_in(plain(case, command)))
    assert "since loading a batch runs a Model" in run.text(), run.text()


@pytest.mark.cold
def test_dealt_batches_reach_a_mock_gpu(case):
    command = [TRAINER, "gpu"]
    run = on_mock_gpus.launch(case, "run", command, WAITING, replicas=2)
    assert_close(result_in(run.text()), result_in(plain(case, [TRAINER])), tolerance=1e-4)
    assert not notices(run)
