"""Data with state, and scripts that handle their batches, keep the result of plain `python`."""

import json
import re

import pytest
from launching import SCRIPTS, WAITING, assert_close, launch, plain, sha_of

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]
SCRIPT = SCRIPTS / "dealt_state.py"
LATE = SCRIPTS / "dealt_late_state.py"
TWO = {"replicas": 2, "sets": WAITING}
UNAUDITED = {"replicas": 2, "sets": [*WAITING, "cluster.audit_cost=0"]}


def result_in(text):
    return json.loads(re.search("RESULT (.*)", text)[1])


def assert_like_plain_python(case, run, command):
    assert_close(result_in(run.text()), result_in(plain(case, [*command, "plain"])))
    assert "teson: warning" not in run.text(), run.text()


def test_state_that_the_first_batches_do_not_show_is_found(case):
    kinds = "stream_vocabulary stream_longest longest mosaic mixup late_mosaic".split()
    command = [SCRIPT, *kinds]
    run = launch(case, "run", command, **TWO)
    assert_like_plain_python(case, run, command)
    for name in ("Collator.vocabulary", "Collator.longest", "Rows.buffer", "Rows.slots"):
        assert f"since loading a batch changes `{name}" in run.text(), run.text()


def test_state_that_a_streams_first_step_does_not_show_stops_the_run(case):
    run = launch(case, "run", [SCRIPT, "stream_late_longest"], status=1, **TWO)
    assert "loading a batch changes `Collator.longest`" in run.text(), run.text()
    assert "the same samples of Stream gave two different" in run.text(), run.text()


@pytest.mark.parametrize(
    ("kind", "variable"),
    [
        ("Pooled", "Pooled.cache"),
        ("Pooled workers", "Pooled.cache"),
        ("Replaced", "Replaced.mixer.seen"),
        ("LateVisits", "LateVisits.visits"),
        ("StreamCarrying", "StreamCarrying.previous"),
    ],
)
def test_state_that_the_probe_misses_and_that_cannot_be_undone_stops_the_run(case, kind, variable):
    text = launch(case, "run", [LATE, *kind.split()], status=1, **UNAUDITED).text()
    last = text.splitlines()[-1]
    assert f"two different batches, and loading changes `{variable}`" in last, text
    assert "TESON_LOAD_ALL=1" in last


@pytest.mark.parametrize("kind", ["FourthEpoch", "CarryingAhead"])
def test_late_state_in_an_attribute_is_loaded_in_order(case, kind):
    run = launch(case, "run", [LATE, kind], **TWO)
    assert_like_plain_python(case, run, [LATE, kind])
    assert "depends on the batches before it" in run.text(), run.text()


@pytest.mark.parametrize("kind", ["Pooled", "FourthEpoch", "StreamCarrying", "StreamNoisy"])
def test_loading_all_is_a_remedy_for_late_state(case, kind):
    run = launch(case, "run", [LATE, kind], env={"TESON_LOAD_ALL": "1"}, **TWO)
    assert_like_plain_python(case, run, [LATE, kind])


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("Hidden", "warning: the same samples of Hidden gave two different batches"),
        ("PooledOnce", "loading a batch changes `PooledOnce.cache`, but only in the process that"),
    ],
)
def test_state_that_one_check_cannot_see_is_reported_by_another(case, kind, expected):
    text = launch(case, "run", [LATE, kind], **UNAUDITED).text()
    assert expected in text, text


@pytest.mark.parametrize("kind", ["Cached", "StreamCounting"])
def test_a_cache_or_a_statistic_gets_one_line_and_no_warning(case, kind):
    run = launch(case, "run", [LATE, kind], **TWO)
    assert_like_plain_python(case, run, [LATE, kind])
    assert re.findall("loading a batch changes `(.*?)`", run.text()) == [f"{kind}.cache"]
    assert "every worker loads" not in run.text(), run.text()


@pytest.mark.parametrize("kind", ["StreamCarrying", "CarryingAhead"])
def test_a_single_worker_loads_in_the_order_of_plain_python(case, kind):
    run = launch(case, "run", [LATE, kind], replicas=1)
    assert_like_plain_python(case, run, [LATE, kind])
    assert "loading a batch changes" not in run.text(), run.text()


@pytest.mark.parametrize("kind", ["Visits", "Decaying"])
def test_the_probe_finds_and_undoes_changes_in_large_arrays(case, kind):
    run = launch(case, "run", [LATE, kind], **TWO)
    assert_like_plain_python(case, run, [LATE, kind])
    assert f"loads every batch, since loading a batch changes `{kind}." in run.text(), run.text()


def test_a_batch_that_a_failure_makes_load_after_its_array_has_changed_stops_the_run(case):
    command = [LATE, "Reweighted"]
    assert_like_plain_python(case, launch(case, "whole", command, **UNAUDITED), command)
    kill = ["kill:replica=0,step=3,phase=apply"]
    killed = launch(case, "run", command, status=1, inject=kill, **UNAUDITED)
    launch(case, "resumed", command, options=["--steps=3"], **UNAUDITED)
    for run in killed, launch(case, "resumed", command, status=2, **UNAUDITED):
        assert "had read ahead was loaded again, and has changed" in run.text(), run.text()


def test_a_script_may_steer_its_sampler_and_handle_its_batches(case):
    command = [SCRIPT, "curriculum", "rebuilt", "leader_reads"]
    run = launch(case, "run", command, **TWO)
    assert_like_plain_python(case, run, command)
    (notice,) = re.findall("every worker loads .*", run.text())
    assert "the script reads the batches" in notice


@pytest.mark.parametrize("kind", ["in_place", "evaluated"])
def test_dealt_data_resumes_and_survives_a_kill(case, kind):
    command = [SCRIPT, kind]
    launch(case, "run", command, options=["--steps=2"], **TWO)
    run = launch(case, "run", command, inject=["kill:replica=0,step=4"], **TWO)
    sha_of(run)
    assert_like_plain_python(case, run, command)
    assert len(run.summary()["failures"]) == 1 and "every worker loads" not in run.text()


def test_a_resume_says_that_loading_all_takes_a_new_run(case):
    command = [SCRIPT, "ordinary"]
    launch(case, "run", command, options=["--steps=2"])
    run = launch(case, "run", command, env={"TESON_LOAD_ALL": "1"})
    assert "TESON_LOAD_ALL comes too late for Rows; start a new run" in run.text(), run.text()
    assert_close(result_in(run.text()), result_in(plain(case, [*command, "plain"])))


def test_a_check_compares_dealing_with_loading_all(case):
    """A cache that feeds later batches looks like any other cache, so only a run can tell."""
    options = ["--check", "--steps=4"]
    run = launch(case, "run", [SCRIPT, "pooled"], status=2, options=options, replicas=2)
    assert "check failed: before any restart" in run.text(), run.text()
    decisions = (each.read_text() for each in case.folder.glob("run.check-*/plain/notes/*.json"))
    assert '"it is the reference of --check"' in decisions
