"""The whole console output of each command. In consoles/, `…` stands for a word that varies."""

import re
import shutil
import signal
from pathlib import Path

import launching
import pytest
import torchrunning
from borrowed import model
from harness import ENDLESS, wait_until
from operating import teson

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

HERE = Path(__file__).parent
# Whether and how often these appear depends on the machine and its load.
UNSTEADY = [
    r"step \d+/\d+  ",
    "time: ",
    "preparing the corpus",
    "teson: the workers use",
    "teson takes no snapshots|the script.s save stalls",
    "teson: lighthouse: 1 of at least 2",
    " +[~^]+$",
    r"  File .*/forks/server.py.*\n",
]


@pytest.fixture(autouse=True)
def script(case):
    shutil.copy(HERE / "scripts/timed.py", case.folder)


def with_failures_last(text):
    """A launched worker's traceback and the lighthouse's news of its failure arrive separately."""
    return "".join(sorted(text.splitlines(keepends=True), key=lambda line: "failed after" in line))


def assert_console(run, status, name):
    assert run.wait(300).status == status, run.text()
    found = re.sub(rf"(?m)^({'|'.join(UNSTEADY)}).*\n", "", run.text())
    found = found.replace(f"{run.folder.parent}/", "")
    expected = (HERE / f"consoles/{name}.txt").read_text()
    if name == "launch_exception":
        found, expected = with_failures_last(found), with_failures_last(expected)
    pattern = re.escape(re.sub(" +", " ", expected)).replace("…", r"\S+")
    assert re.fullmatch(pattern, re.sub(" +", " ", found)), found
    assert not name.endswith("check") or len(run.text().splitlines()) <= 15, run.text()


@pytest.mark.parametrize(
    "name, words, status",
    [
        ("clean", "timed.py step=0.1", 0),
        ("kill", "timed.py step=0.1 bar=13 kill=13", 0),
        ("exception", "timed.py step=0.1 raise=13", 1),
        ("refusal", "--hang-timeout=soon timed.py", 2),
        ("check", "--check timed.py step=0.3", 0),
    ],
)
def test_torchrun(case, name, words, status):
    assert_console(torchrunning.start(case, *words.split()), status, f"torchrun_{name}")


def test_torchrun_with_ps_ctrl_c_and_a_second_session(case):
    words = ["timed.py", "step=0.3", "hang=13", "crash=2"]
    run = torchrunning.start(case, *words)
    run.wait_step(12)
    wait_until(lambda: "hang" in (case.folder / "diary").read_text(), 60, run.text)
    assert re.match(
        r"step 12, \d+ s ago; newest checkpoint: step 8\n"
        r"a failure would cost a restart and 4 steps\n\nhost ",
        teson("ps", run.folder),
    )
    run.process.send_signal(signal.SIGINT)
    assert_console(run, 1, "torchrun_stop")
    first_seconds = run.summary()["seconds"]

    again = torchrunning.start(case, *words)
    assert_console(again, 0, "torchrun_resume")
    shown = float(re.search(r"all sessions .*\((\S+) s\)", again.text())[1])
    assert shown == pytest.approx(first_seconds + again.summary()["seconds"], rel=0.1)


@pytest.mark.parametrize(
    "name, words, replicas, status",
    [
        ("clean", "timed.py", 1, 0),
        ("kill", "--inject kill:replica=1,step=13 timed.py items=2", 2, 0),
        ("exception", "timed.py raise=13", 1, 1),
        ("refusal", "--inject kill:replica=5,step=1 timed.py", 1, 2),
        ("check", "--check timed.py items=2", 2, 0),
    ],
)
def test_launch(case, name, words, replicas, status):
    sets = [f"cluster.min_replicas={replicas}"]
    run = launching.start(case, "run", words.split(), replicas, sets=sets)
    assert_console(run, status, f"launch_{name}")


def test_launch_with_ctrl_c(case):
    run = launching.start(case, "run", ["timed.py", "step=0.5"]).stop_after(2)
    assert_console(run, 130, "launch_stop")


@pytest.mark.parametrize(
    "name, faults, status",
    [
        ("clean", [], 0),
        ("kill", ["kill:replica=1,step=13"], 0),
        ("refusal", ["kill:replica=5,step=1"], 2),
    ],
)
def test_train(case, name, faults, status):
    run = case.start(sets=["train.steps=24", *launching.WAITING], inject=faults)
    assert_console(run, status, f"train_{name}")


@pytest.mark.cold  # Forks fail again within a second, which would count as the same try.
def test_train_with_a_model_that_raises(case):
    assert_console(case.start(sets=model("Raises")), 1, "train_exception")


def test_train_with_ctrl_c(case):
    run = case.start(sets=[*ENDLESS, *launching.WAITING]).stop_after(2)
    assert_console(run, 130, "train_stop")
