# ctest: parallel
"""What a run needs when nobody watches it. unattended_soak.py has the longer cases."""

import json
import re
import subprocess

from harness import ENDLESS, HANG_SECONDS, SOURCE, main
from python_test import PACKAGE, PYTHON, needs_python
from scaling_test import teson

RECORD = ["--on-event", "cat >>alerts"]


def alerts(case, event):
    path = case.folder / "alerts"
    lines = path.read_text().splitlines() if path.exists() else []
    return [each for each in map(json.loads, lines) if each["event"] == event]


def stack_groups(text):
    return dict(re.findall(r"^(ranks? .*):\n((?:  .*\n)+)", text, re.MULTILINE))


def check_cloud(case, name):
    needs_python()
    script = f"import runpy, sys; sys.path.append({str(PACKAGE)!r}); runpy.run_path(sys.argv[2])"
    words = [PYTHON, "-c", script, name, SOURCE / "tests/end_to_end/cloud_checks.py"]
    subprocess.run(words, cwd=case.folder, check=True, timeout=HANG_SECONDS)


def events_reach_a_failing_command_as_text(case):
    options = ["--on-event", "cat >>$FILE; no-such-program", "--env", "FILE=alerts"]
    faults = ["nan:replica=0,step=3", "kill:replica=1,step=5"]
    run = case.train(
        sets=["train.steps=12"], inject=faults, arguments=[*options, "--prometheus=metrics"]
    )
    assert [each["message"][:7] for each in alerts(case, "loss_spike")] == ["step 3:"]
    assert [each["message"][:16] for each in alerts(case, "failure")] == ["replica 1 failed"]
    assert [(each["status"], each["step"]) for each in alerts(case, "end")] == [("completed", 12)]
    assert run.text().count("status 127") == 1 and run.summary()["steps_lost"] == 0, run.text()
    gauge = f'teson_checkpoint_step{{run="tiny",folder="{run.folder.resolve()}"}} 12\n'
    assert gauge in (case.folder / "metrics").read_text()

    text = "a';touch ran;$(touch ran)`touch ran`"
    case.train("wrong", status=2, sets=[f'data.corpus="{text}"'], arguments=RECORD)
    end = alerts(case, "end")[1]
    assert end["status"] == "failed" and text in end["message"], end
    assert not (case.folder / "ran").exists()
    for given in ("TESON_NOT_SET", "a b=hidden"):
        said = case.train(status=2, arguments=["--env", given]).text()
        assert "--env" in said and "hidden" not in said, said


def taking_stacks_changes_no_bit(case):
    run = case.start(sets=ENDLESS)
    run.wait_step(2)
    for _ in range(3):
        groups = stack_groups(text := teson("stacks", run.folder))
        assert list(groups) in (["rank 0", "rank 1"], ["ranks 0-1"]), text
        assert "0x" not in text and text in (run.folder / "logs/stacks.txt").read_text()
    assert "teson::" in (run.folder / "logs/stacks.txt").read_text()
    assert not run.stop_after(1).summary()["failures"], run.text()
    case.assert_same_bits(run, [])
    assert "has ended" in teson("stacks", run.folder, status=1)


def throttled_and_damaged_requests_are_repeated(case):
    check_cloud(case, "faults")


if __name__ == "__main__":
    main(
        events_reach_a_failing_command_as_text,
        taking_stacks_changes_no_bit,
        throttled_and_damaged_requests_are_repeated,
    )
