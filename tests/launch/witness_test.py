# ctest: parallel
"""A resumed script is compared with the one that was stopped. witness_soak.py has the rest."""

from harness import main
from launching import SCRIPTS, launch, sha_of


def a_resume_that_loses_state_is_refused_until_the_user_insists(case):
    command = [SCRIPTS / "hidden_state.py", "update"]
    stopped = launch(case, "run", command, options=["--steps=4"])
    assert stopped.summary()["steps"] == len(stopped.lines("metrics.jsonl")) == 4
    assert (case.folder / "steps.log").read_text().split() == ["1", "2", "3", "4"]
    text = launch(case, "run", command, status=1).text()
    witness = stopped.folder / "witness/step-4.json"
    assert "step 5 differs in the tensors of average from" in text and str(witness) in text, text
    witness.unlink()
    resumed = launch(case, "run", command)
    assert sha_of(resumed) and "this resume is not checked" in resumed.text(), resumed.text()


main(a_resume_that_loses_state_is_refused_until_the_user_insists)
